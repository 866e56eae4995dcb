"""Reads the TLS and SASL settings of a client properties file, written for Java or for librdkafka.

No error message contains a value from the file, apart from the path of a certificate store.
"""

import io
import re
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed
from magnetar.cli.framework.output import printable

FILE_BYTES_MAX = 4 << 20

_SECURITY = re.compile(r"security\.protocol|(enable\.)?(ssl|sasl)\.[a-z0-9._]+")
_ONLY_JAVA = re.compile(
    r"ssl\.(truststore\..*|keystore\..*|(enabled\.)?protocols?|\w+manager\..*|provider|cipher\.suites|secure\..*)"
    r"|ssl\.client\.auth|sasl\.enabled\.mechanisms"
    r"|sasl\.(jaas\.config|login\..*|client\.callback\..*)"
)
_RENAMED = {
    "ssl.truststore.certificates": "ssl.ca.pem",
    "ssl.keystore.certificate.chain": "ssl.certificate.pem",
    "ssl.keystore.key": "ssl.key.pem",
}
_SECRET = re.compile(r"password|secret|passphrase|\.config$|\.key(\.pem)?$")
_PROPERTY = re.compile(r"([^=:\s]*)\s*[=:]?\s*(.*)")
_NEXT_PROPERTY = re.compile(r"[a-z]+(\.[a-z0-9_]+)+[\s=:]+\S")
_JAAS_OPTION = re.compile(r"""(\w+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;]+))""")
_PEM = re.compile(r"(-----BEGIN [A-Z ]+-----)([^-]*)(-----END [A-Z ]+-----)")
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "f": "\f"}
_JKS = bytes.fromhex("feedfeed")
_JKS_PRIVATE_KEY = 1


@dataclass(frozen=True, slots=True)
class Endpoint:
    """How to connect to a cluster.

    Attributes:
        name: "old" or "new".
        given: The names of the TLS and SASL properties in the file.
        settings: The same properties as librdkafka takes them.
    """

    name: str
    servers: str
    file: Path | None = None
    given: tuple[str, ...] = ()
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)

    def without_secrets(self, text: str) -> str:
        for name in filter(_SECRET.search, self.settings):
            value = self.settings[name]
            # librdkafka quotes the rest of a list of options, from the one that it does not know.
            for secret in filter(None, value.split() if name.endswith(".config") else [value]):
                text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "[hidden]", text)
        return printable(text)


def read_endpoint(name: str, servers: str, file: Path | None) -> Endpoint:
    """Returns the endpoint with the settings in the file. Raises CommandFailed or OSError."""
    if file is None:
        return Endpoint(name, servers)
    data = _read(file)
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = data.decode("latin-1")
    given = {}
    for key, value, runs_on in _properties(text):
        if not _SECURITY.fullmatch(key):
            continue
        # An error about this value would show the other property, which may be a secret.
        if not _SECRET.search(key) and (runs_on or re.search(r"(password|secret)\s*[=:]", value)):
            raise CommandFailed(f"{key} continues into another property: check its line in {file}", EXIT_USAGE)
        given[key] = value
    return Endpoint(name, servers, file.absolute(), tuple(given), _for_librdkafka(given))


def _read(file: Path) -> bytes:
    with file.open("rb") as opened:
        data = opened.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise CommandFailed(f"the file is too large for client settings: check its path (file=`{file}`)", EXIT_USAGE)
    return data


def _properties(text: str) -> Iterator[tuple[str, str, bool]]:
    """Parses the format of `java.util.Properties`.

    Yields each name, its value, and whether the value continues into a line that looks like another property.
    """
    parts: list[str] = []
    for line in map(str.lstrip, re.split(r"\r\n|[\r\n]", text + "\n")):
        if not parts and line.startswith(("#", "!")):
            continue
        if (len(line) - len(line.rstrip("\\"))) % 2:
            parts.append(line[:-1])
        elif found := _PROPERTY.match("".join(parts) + line):
            yield found[1], found[2].strip(), any(map(_NEXT_PROPERTY.match, [*parts, line][1:]))
            parts.clear()


def _unescaped(text: str) -> str:
    def character(found: re.Match[str]) -> str:
        return chr(int(found[1], 16)) if found[1] else _ESCAPES.get(found[2], found[2])

    units = re.sub(r"\\(?:u([0-9a-fA-F]{4})|(.))", character, text)
    return units.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _for_librdkafka(written: Mapping[str, str]) -> dict[str, str]:
    # Only librdkafka has `sasl.password`, and its files have no escapes.
    given = {name: value if "sasl.password" in written else _unescaped(value) for name, value in written.items()}
    settings = {name: value for name, value in given.items() if not _ONLY_JAVA.fullmatch(name)}
    settings |= {new: _pem_lines(given[name]) for name, new in _RENAMED.items() if name in given}
    if settings.get("ssl.endpoint.identification.algorithm") == "":
        settings["ssl.endpoint.identification.algorithm"] = "none"
    if jaas := given.get("sasl.jaas.config"):
        options = {name: _unescaped("".join(values)) for name, *values in _JAAS_OPTION.findall(jaas)}
        if not {"username", "password"} <= options.keys():
            problem = "sasl.jaas.config has no username and password: use librdkafka's properties for this mechanism"
            raise CommandFailed(problem, EXIT_USAGE)
        settings |= {"sasl.username": options["username"], "sasl.password": options["password"]}
    if path := given.get("ssl.truststore.location"):
        settings["ssl.ca.pem"] = _trusted(Path(path), given.get("ssl.truststore.password", ""))
    if path := given.get("ssl.keystore.location"):
        settings |= _identity(path, given.get("ssl.keystore.password", ""))
    return settings


def _pem_lines(text: str) -> str:
    """Restores the line breaks that PEM text loses when it is continued over several lines of a properties file."""
    return "".join("\n".join((begin, *body.split(), end, "")) for begin, body, end in _PEM.findall(text))


def _identity(path: str, password: str) -> dict[str, str]:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12

    data = _read(Path(path))
    if data.startswith(_JKS):
        remedy = "convert it with `keytool -importkeystore -deststoretype PKCS12`"
        raise CommandFailed(f"a key store in the JKS format is not supported: {remedy} (file=`{path}`)", EXIT_USAGE)
    if b"-----BEGIN" in data:
        return {"ssl.certificate.location": path, "ssl.key.location": path}
    try:  # librdkafka cannot decrypt the stores that older versions of Java and OpenSSL wrote.
        key, own, others = pkcs12.load_key_and_certificates(data, password.encode() or None)
    except ValueError:
        key, own, others = None, None, []
    if key is None or own is None:
        problem = f"the key store has no readable key: check the file and ssl.keystore.password (file=`{path}`)"
        raise CommandFailed(problem, EXIT_USAGE)
    return {
        "ssl.key.pem": key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
        "ssl.certificate.pem": "".join(one.public_bytes(Encoding.PEM).decode() for one in (own, *others)),
    }


def _trusted(file: Path, password: str) -> str:
    """Returns the certificates of a PEM, JKS or PKCS #12 trust store as PEM."""
    from cryptography.hazmat.primitives.serialization import Encoding, pkcs12

    data = _read(file)
    if b"-----BEGIN" in data:
        return _pem_lines(data.decode("latin-1"))
    try:
        if data.startswith(_JKS):
            return "".join(map(ssl.DER_cert_to_PEM_cert, _jks_certificates(io.BytesIO(data))))
        _, own, others = pkcs12.load_key_and_certificates(data, password.encode() or None)
    except ValueError:
        problem = f"the trust store cannot be read: check the file and ssl.truststore.password (file=`{file}`)"
        raise CommandFailed(problem, EXIT_USAGE) from None
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in (own, *others) if one is not None)


def _jks_certificates(store: io.BytesIO) -> Iterator[bytes]:
    """Yields the certificates of a JKS file, which does not encrypt them. Raises ValueError."""

    def number(size: int) -> int:
        if len(data := store.read(size)) < size:
            raise ValueError("the store is truncated")
        return int.from_bytes(data)

    number(8)  # The magic number and the version.
    for _ in range(number(4)):
        kind, _alias, _time = number(4), store.read(number(2)), number(8)
        if kind == _JKS_PRIVATE_KEY:
            store.read(number(4))
        for _ in range(number(4) if kind == _JKS_PRIVATE_KEY else 1):
            store.read(number(2))  # The type, which is always X.509.
            yield store.read(number(4))
