"""Inspects and issues a cluster's certificates. This is the only module that uses the X.509 library."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, PublicKeyAlgorithmOID

BACKDATED = timedelta(minutes=5)
"""How far the start of validity is backdated, for hosts whose clock is behind."""
CHAIN_LENGTH_MAX = 10


@dataclass(frozen=True, slots=True)
class Facts:
    """The contents of a certificate.

    Attributes:
        hosts: The names and IP addresses by which clients may connect, such as `*.brokers.example`.
        identities: The URIs, such as `spiffe://magnetar/broker`.
        works_with_grpc: Whether gRPC can use the key. It supports RSA, P-256 and P-384, not RSA-PSS, P-521 or EdDSA.
        serial: The serial number in hexadecimal digits.
    """

    subject: str
    issuer: str
    hosts: tuple[str, ...]
    identities: tuple[str, ...]
    begins: datetime
    ends: datetime
    works_with_grpc: bool = True
    common_names: tuple[str, ...] = ()
    serial: str = ""


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key, as PEM."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return "KeyPair(...)"


def facts_of(pem: bytes) -> Facts:
    """Returns the contents of the first certificate in a PEM file. Raises ValueError."""
    return _facts(x509.load_pem_x509_certificate(pem))


def _facts(certificate: x509.Certificate) -> Facts:
    hosts: list[str] = []
    identities: list[str] = []
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        pass
    else:
        hosts += found.get_values_for_type(x509.DNSName)
        hosts += map(str, found.get_values_for_type(x509.IPAddress))
        identities += found.get_values_for_type(x509.UniformResourceIdentifier)
    key, serial = certificate.public_key(), f"{certificate.serial_number:X}"
    is_supported_curve = isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in ("secp256r1", "secp384r1")
    return Facts(
        certificate.subject.rfc4514_string(),
        certificate.issuer.rfc4514_string(),
        tuple(hosts),
        tuple(identities),
        certificate.not_valid_before_utc,
        certificate.not_valid_after_utc,
        is_supported_curve or certificate.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5,
        tuple(str(one.value) for one in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)),
        serial.zfill(len(serial) + len(serial) % 2),
    )


def authorities_in(pem: bytes) -> dict[bytes, bytes]:
    """Returns each certificate of a file as PEM, with its public key. Raises ValueError."""
    form = serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    found = x509.load_pem_x509_certificates(pem) if pem else []
    return {one.public_bytes(serialization.Encoding.PEM): one.public_key().public_bytes(*form) for one in found}


def trust_path(chain: bytes, trusted: bytes, now: datetime | None = None) -> list[Facts]:
    """Returns the certificates from the first one in `chain` up to a trusted CA, or nothing if it finds no such path.

    Only names and signatures are checked, so this does not replace a handshake. If a CA was renewed with the same key,
    the certificate that expires last counts, among those that a handshake at the time `now` can use.
    """
    try:
        first, *others = x509.load_pem_x509_certificates(chain)
        path, authorities = [first], x509.load_pem_x509_certificates(trusted)
        while path[-1] not in authorities:
            issuer = _issuer(path[-1], authorities, now) or _issuer(path[-1], others, now)
            if issuer is None or len(path) == CHAIN_LENGTH_MAX:
                return []
            path.append(issuer)
        return [_facts(one) for one in path]
    except ValueError:
        return []


def keeps_authorities(before: bytes, after: bytes) -> bool:
    """Returns whether a new CA file still has the key of every CA in the old one, as when a CA is added or renewed."""
    try:
        old, new = ([one.public_key() for one in x509.load_pem_x509_certificates(pem)] for pem in (before, after))
    except ValueError, UnsupportedAlgorithm:
        return before.strip() in after
    return all(key in new for key in old)


def _issuer(
    certificate: x509.Certificate, candidates: Iterable[x509.Certificate], now: datetime | None
) -> x509.Certificate | None:
    def preference(one: x509.Certificate) -> tuple[bool, bool, datetime]:
        return _fits_identifier(certificate, one), not now or one.not_valid_before_utc <= now, one.not_valid_after_utc

    for candidate in sorted(candidates, key=preference, reverse=True):
        with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            if _folded(certificate.issuer) == _folded(candidate.subject):
                _check_signature(certificate, candidate)
                return candidate
    return None


def _fits_identifier(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Returns False if the certificate names an issuer with another serial number or key identifier."""
    with suppress(ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        named = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        if named.authority_cert_serial_number not in (None, issuer.serial_number):
            return False
        own = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return named.key_identifier in (None, own.digest)
    return True


def _folded(name: x509.Name) -> list[set[tuple[x509.ObjectIdentifier, str]]]:
    """Returns a name as TLS compares it: without its case, extra spaces and string types, which renewals can change."""
    return [{(one.oid, " ".join(str(one.value).lower().split())) for one in part} for part in name.rdns]


def _check_signature(certificate: x509.Certificate, issuer: x509.Certificate) -> None:
    """Verifies the signature. `verify_directly_issued_by` is the last resort, as it compares names byte for byte."""
    key, scheme = issuer.public_key(), certificate.signature_algorithm_parameters
    signed, digest = (certificate.signature, certificate.tbs_certificate_bytes), certificate.signature_hash_algorithm
    if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(scheme, ec.ECDSA):
        key.verify(*signed, scheme)
    elif isinstance(key, rsa.RSAPublicKey) and isinstance(scheme, padding.PSS | padding.PKCS1v15) and digest:
        key.verify(*signed, scheme, digest)
    else:
        certificate.verify_directly_issued_by(issuer)


def names(facts: Facts, host: str) -> bool:
    """Returns whether clients connecting to this host accept the certificate. A `*` matches one DNS label."""
    host = host.strip("[]").lower()
    try:
        return str(ip_address(host)) in facts.hosts
    except ValueError:
        wildcard = "*." + host.partition(".")[2]
        return any(name.lower() in (host, wildcard) for name in facts.hosts)


def new_authority(cluster: str, days: int) -> KeyPair:
    """Creates the certificate and key of a cluster's own CA."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"CA of {cluster}")
    certificate = (
        _builder(name, name, key.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _pair(certificate, key)


def issue(authority: KeyPair, identity: str, hosts: Sequence[str], days: int) -> KeyPair:
    """Issues a certificate for the server, operator or client identified by the URI `identity`. Raises ValueError."""
    trusted = x509.load_pem_x509_certificates(authority.certificate)  # There are two while the CA is being replaced.
    ca_key = serialization.load_pem_private_key(authority.key, password=None)
    if not isinstance(ca_key, ec.EllipticCurvePrivateKey):
        raise ValueError("the key of the CA is not an elliptic curve key")
    ca = next((one for one in trusted if one.public_key() == ca_key.public_key()), None)
    if ca is None:
        raise ValueError("the CA's certificate and key do not belong together")
    key = ec.generate_private_key(ec.SECP256R1())
    alternatives = [*_alternatives(hosts), x509.UniformResourceIdentifier(identity)]
    certificate = (
        _builder(_name(identity.rpartition("/")[2]), ca.subject, key.public_key(), days)
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return _pair(certificate, key)


def _alternatives(hosts: Sequence[str]) -> Iterable[x509.GeneralName]:
    for host in hosts:
        try:
            yield x509.IPAddress(ip_address(host.strip("[]")))
        except ValueError:
            yield x509.DNSName(host)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + timedelta(days=days))
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    return KeyPair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
