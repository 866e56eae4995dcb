"""Loads a server's certificate files and provides them to the encrypted ports.

`tls_dir` holds `tls.crt`, `tls.key` and `ca.crt`. The files are reloaded every RELOAD_S. New connections use the new
certificate, and open connections are unaffected. The old certificate stays in use if the files are unusable or only
partly written. It also stays in use if the new certificate fails a check that the old one passed, such as being signed
by the CA in `ca.crt`.

TLS verifies a caller only when it connects, and a connection can stay open forever. `caller_problem` therefore decides
whether a caller that has connected is still trusted.

The CA for clients (`client_certificates.py`) is reloaded and checked together with these files.
"""

import asyncio
import os
import ssl
import stat
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from weakref import WeakSet

import grpc
import structlog
from prometheus_client import CollectorRegistry, Gauge

from magnetar.node.authorization import SERVER_ROLES, Caller, PortKind, principal_of_certificate
from magnetar.node.certificates import Facts, facts_of, keeps_authorities, names, trust_path
from magnetar.node.client_certificates import are_related, ask_for_certificates
from magnetar.node.login_context import CLIENT_CA_REMOVED, LoginContext
from magnetar.rpc.certificate_check import certificate_problems
from magnetar.rpc.channel import ChannelTls, plain_pem
from magnetar.rpc.renewed_roots import without_superseded

CERTIFICATE_FILE = "tls.crt"
KEY_FILE = "tls.key"
CA_FILE = "ca.crt"
RELOAD_S = 10.0
FILE_BYTES_MAX = 1 << 20
CALLERS_CACHED_MAX = 1024
NOTICE_MAX = timedelta(days=30)
"""Operators are warned when a certificate's remaining validity is below both this and a tenth of its lifetime."""

log = structlog.get_logger("magnetar.tls")


class TlsError(Exception):
    """The files in tls_dir cannot be used. The one-line message gives the cause and the remedy."""


@dataclass(frozen=True, slots=True)
class _Logins:
    """The CAs for clients, in the forms that the ports need."""

    roots: bytes
    context: LoginContext
    configuration: grpc.ServerCertificateConfiguration


@dataclass(frozen=True, slots=True)
class _Loaded:
    """A snapshot of the certificate files, in the forms that the ports need."""

    files: tuple[bytes, ...] = field(repr=False)
    facts: Facts
    context: ssl.SSLContext
    configuration: grpc.ServerCertificateConfiguration
    channel_tls: ChannelTls
    problems: dict[str, str]
    """The reasons why peers would reject the certificate, by the name of the check that failed."""
    expires_first: Facts
    """The certificate itself, or one of its CAs if that expires earlier."""
    logins: _Logins | None


class ServerCertificate:
    """The current certificate in `folder`. The constructor raises TlsError if there is no usable certificate.

    Attributes:
        check: Raises TlsError for a new certificate that peers would reject. The previous certificate then stays in
            use.
    """

    def __init__(self, folder: Path, registry: CollectorRegistry) -> None:
        self.check: Callable[[ServerCertificate], None] = lambda _new: None
        self._folder = folder = folder.expanduser()
        self._loaded = _load(folder)
        self._problem = ""
        self._has_removed_ca = self._has_removed_client_ca = False
        self._client_ca: Path | None = None
        self._login_contexts = WeakSet[LoginContext]()
        Gauge(
            "magnetar_certificate_expires_seconds",
            "Time until the certificate in tls_dir or its CA expires",
            registry=registry,
        ).set_function(lambda: (self._loaded.expires_first.ends - _now()).total_seconds())
        Gauge(
            "magnetar_certificate_unusable",
            "1 if the files in tls_dir cannot be used, so the previous certificate is still in use",
            registry=registry,
        ).set_function(lambda: bool(self._problem))

    def context(self) -> ssl.SSLContext:
        """Returns the SSL context for a new connection."""
        return self._loaded.context

    def trust_clients(self, ca_file: Path) -> None:
        """Lets clients log in with certificates of the CAs in this file. Raises TlsError."""
        self._client_ca = ca_file.expanduser()
        self._loaded = _load(self._folder, self._client_ca)

    def login_context(self) -> ssl.SSLContext:
        """Like `context`, but asks the client for an optional certificate if `trust_clients` has been called."""
        return self._loaded.context if self._loaded.logins is None else self._loaded.logins.context

    def channel_tls(self) -> ChannelTls:
        """Returns the TLS configuration for a connection to another server of the cluster."""
        return self._loaded.channel_tls

    def credentials(self, *, for_servers: bool = False) -> grpc.ServerCredentials:
        """Returns the credentials for a gRPC port. gRPC polls for a newer certificate per connection, in its own
        thread.

        Args:
            for_servers: Whether to accept only clients with a certificate from the cluster's CA.
        """
        return self._credentials(lambda: self._loaded.configuration, requires_certificate=for_servers)

    def login_credentials(self) -> grpc.ServerCredentials:
        """Like `credentials`, for a port that accepts only clients with a certificate of the CA for clients."""
        return self._credentials(lambda: self._logins.configuration, requires_certificate=True)

    @property
    def _logins(self) -> _Logins:
        assert self._loaded.logins is not None, "trust_clients has been called"
        return self._loaded.logins

    def _credentials(
        self, current: Callable[[], grpc.ServerCertificateConfiguration], *, requires_certificate: bool
    ) -> grpc.ServerCredentials:
        given = current()

        def newer() -> grpc.ServerCertificateConfiguration | None:
            nonlocal given
            if given is current():
                return None
            given = current()
            return given

        return grpc.dynamic_ssl_server_credentials(given, newer, require_client_authentication=requires_certificate)

    def caller_problem(self, caller: Caller) -> str:
        """Returns why the certificate with which a caller has connected is no longer accepted, or "".

        Expiry ends only an operator's access. If it ended the connections between servers, a late renewal would stop
        the whole cluster at once.
        """
        # The handshake's verdict holds until a CA is removed.
        if caller.port is PortKind.CERTIFICATES:
            is_trusted = not self._has_removed_client_ca or _is_trusted(caller.certificates, self._logins.roots)
            return "" if is_trusted else CLIENT_CA_REMOVED
        if self._has_removed_ca and not _is_trusted(caller.certificates, self._loaded.channel_tls.roots):
            return "the CA of this connection's certificate is no longer in ca.crt: connect with a new certificate"
        if caller.principal not in SERVER_ROLES and _expiry(caller.certificates) < _now():
            return "the certificate of this connection has expired: connect with a new certificate"
        return ""

    def cluster_of(self, role: str) -> str:
        """Returns the cluster for which the certificate has this role. Raises TlsError if there is none."""
        for uri in self._loaded.facts.identities:
            cluster = uri.removeprefix("spiffe://").partition("/")[0]
            if cluster and principal_of_certificate(uri, cluster) == role:
                return cluster
        raise TlsError(
            f"the certificate is not for a {role}, so other servers would reject it: create one with `magnetar certs "
            f"issue PKI {role}` (certificate=`{self._folder / CERTIFICATE_FILE}` "
            f"identities=`{', '.join(self._loaded.facts.identities)}`)"
        )

    def check_cluster(self, role: str, cluster: str = "") -> None:
        """Raises TlsError if other servers of the cluster would reject the certificate."""
        found = self.cluster_of(role)
        if cluster and found != cluster:
            raise TlsError(
                "the certificate is for another cluster: issue one from this cluster's CA with --cluster "
                f"(certificate=`{self._folder / CERTIFICATE_FILE}` its_cluster=`{found}` cluster=`{cluster}`)"
            )

    def check_key_type(self) -> None:
        """Raises TlsError if gRPC cannot use the key.

        Without this check, gRPC would start and then fail every handshake.
        """
        if not self._loaded.facts.works_with_grpc:
            raise TlsError(
                "gRPC cannot use this type of key: issue a certificate with an RSA, P-256 or P-384 key "
                f"(certificate=`{self._folder / CERTIFICATE_FILE}`)"
            )

    def check_authority(self) -> None:
        """Raises TlsError if the certificates of other servers cannot be checked."""
        if not self._loaded.channel_tls.roots:
            raise TlsError(
                "connections between servers need the certificate of the cluster's CA: copy it to "
                f"`{self._folder / CA_FILE}`"
            )

    def check_names(self, host: str, setting: str = "tls_advertised_address") -> None:
        """Raises TlsError if clients connecting to `host` would reject the certificate.

        `setting` is the name of the setting that changes the host.
        """
        if not names(self._loaded.facts, host):
            raise TlsError(
                f"the certificate does not name the host that others connect to: issue one with --host {host}, or set "
                f"{setting} (certificate=`{self._folder / CERTIFICATE_FILE}` "
                f"names=`{', '.join(self._loaded.facts.hosts)}`)"
            )

    def notices(self) -> list[str]:
        """Returns the actions that an operator should take about the certificate, and their deadlines."""
        facts, first = self._loaded.facts, self._loaded.expires_first
        found = []
        if _expires_soon(facts):
            found.append(
                f"the certificate expires {facts.ends:%Y-%m-%d %H:%M} UTC: replace the files in {self._folder}"
            )
        elif _expires_soon(first):
            found.append(
                f"the certificate's CA expires {first.ends:%Y-%m-%d %H:%M} UTC: renew or replace the CA, and update "
                f"{CA_FILE} on all servers and clients (ca=`{first.subject}`)"
            )
        if self._problem:
            found.append(f"the new certificate is not used: {self._problem}")
        return found

    async def follow(self) -> None:
        """Reloads the files periodically."""
        while True:
            await asyncio.sleep(RELOAD_S)
            await asyncio.to_thread(self.reload)

    def reload(self) -> None:
        """Switches to the certificate in the files if it is usable."""
        try:
            files = _read(self._folder, self._client_ca)
            if files != self._loaded.files or self._loaded.channel_tls.has_expired:
                new = copy(self)
                new._loaded = _load(self._folder, self._client_ca)
                self.check(new)
                self._check_not_worse(new._loaded)
                self._has_removed_ca |= not keeps_authorities(self.channel_tls().roots, new.channel_tls().roots)
                before, self._loaded = self._loaded.logins, new._loaded
                if before is not None:
                    self._follow_client_ca(before)
                log.info("new certificate", ends=self._loaded.facts.ends.isoformat())
            self._problem = ""
        except TlsError as refused:
            if str(refused) != self._problem:
                log.warning("the new certificate is not used", problem=str(refused))
            self._problem = str(refused)

    def _follow_client_ca(self, before: _Logins) -> None:
        """Withdraws the earlier contexts if a CA has been removed, so that their connections are verified again."""
        self._login_contexts.add(before.context)
        if not keeps_authorities(before.roots, self._logins.roots):
            self._has_removed_client_ca = True
            for context in self._login_contexts:
                context.is_withdrawn = True

    def _check_not_worse(self, new: _Loaded) -> None:
        """Raises TlsError if the new certificate fails a check that the current one passed.

        A check that both certificates fail is ignored, because the failure may be intended. For example, a certificate
        that is only shown to clients need not be signed by `ca.crt`.
        """
        for check, problem in new.problems.items():
            if check not in self._loaded.problems:
                raise TlsError(f"{problem}; issue another certificate (tls_dir=`{self._folder}`)")


def channel_tls_in(folder: Path) -> ChannelTls:
    """Returns the TLS configuration for a program that runs no server. Raises TlsError."""
    return _load(folder.expanduser()).channel_tls


def _now() -> datetime:
    return datetime.now(UTC)


def _expires_soon(facts: Facts) -> bool:
    return facts.ends - _now() < min(NOTICE_MAX, (facts.ends - facts.begins) / 10)


@lru_cache(CALLERS_CACHED_MAX)
def _is_trusted(chain: bytes, trusted: bytes) -> bool:
    return bool(trust_path(chain, trusted))


@lru_cache(CALLERS_CACHED_MAX)
def _expiry(chain: bytes) -> datetime:
    return facts_of(chain).ends


def _load(folder: Path, client_ca: Path | None = None) -> _Loaded:
    files = _read(folder, client_ca)
    certificate, key, ca, client_roots = files
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    login_context = None if client_ca is None else LoginContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        for one in filter(None, (context, login_context)):
            one.minimum_version = ssl.TLSVersion.TLSv1_2
            # Pass an empty password, or OpenSSL would prompt on the terminal for an encrypted key.
            one.load_cert_chain(folder / CERTIFICATE_FILE, folder / KEY_FILE, password="")
        facts = facts_of(certificate)
    except (OSError, ValueError) as error:
        raise TlsError(
            f"{CERTIFICATE_FILE} and {KEY_FILE} do not belong together, are not PEM files, or need a password: create "
            f"a pair with `magnetar certs issue` (tls_dir=`{folder}` "
            f"cause=`{getattr(error, 'reason', None) or error}`)"
        ) from None
    if ca:
        _check_authority(folder / CA_FILE, ca)
    problems = _reading(
        folder / CERTIFICATE_FILE, lambda: certificate_problems(folder / CERTIFICATE_FILE, folder / KEY_FILE, ca)
    )
    if _read(folder, client_ca) != files:
        raise TlsError(f"the certificate files changed while they were being read (tls_dir=`{folder}`)")
    channel_tls = ChannelTls(ca, certificate, key)  # This comes first, so that it expires no later than the rest.
    # gRPC aborts the process if it gets no root certificates.
    configuration = grpc.ssl_server_certificate_configuration(
        [(key, certificate)], without_superseded(ca) or certificate
    )
    expires_first = min([facts, *trust_path(certificate, ca, _now())], key=lambda one: one.ends)
    logins = None
    if client_ca is not None and login_context is not None:
        _check_client_authority(client_ca, client_roots, ca)
        usable = without_superseded(client_roots)
        ask_for_certificates(login_context, usable)
        logins = _Logins(
            client_roots, login_context, grpc.ssl_server_certificate_configuration([(key, certificate)], usable)
        )
    return _Loaded(files, facts, context, configuration, channel_tls, problems, expires_first, logins)


def _check_client_authority(file: Path, client_roots: bytes, cluster_roots: bytes) -> None:
    """Refuses a CA for clients whose certificates the servers' own ports would accept, or the other way round."""
    _check_authority(file, client_roots)
    try:
        is_related = are_related(client_roots, cluster_roots)
    except ValueError as error:
        raise TlsError(f"a CA's certificate cannot be parsed: replace it (file=`{file}` cause=`{error}`)") from None
    if is_related:
        raise TlsError(
            "clients need a CA that is independent of the cluster's, or they could pose as servers: create one with "
            f"`magnetar certs init` (client_ca_file=`{file}`)"
        )


def _check_authority(file: Path, ca: bytes) -> None:
    """Validates the CA file, because gRPC accepts any text and then rejects all connections."""
    try:
        # `ssl` rejects non-ASCII characters, even in comments.
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=ca.decode("ascii", "ignore"))
    except ssl.SSLError, ValueError:
        raise TlsError(
            f"{file.name} must contain only certificates in PEM format: begin each certificate on a new line "
            f"(file=`{file}`)"
        ) from None


def _read(folder: Path, client_ca: Path | None) -> tuple[bytes, bytes, bytes, bytes]:
    """Returns the contents of the certificate, the key and the two CA files. The cluster's CA file may be missing."""
    _check_private(folder / KEY_FILE)
    ca = folder / CA_FILE
    own = _content(folder / CERTIFICATE_FILE), _content(folder / KEY_FILE)
    return *own, _content(ca) if ca.exists() else b"", b"" if client_ca is None else _content(client_ca)


def _content(file: Path) -> bytes:
    return _reading(file, lambda: plain_pem(file.read_bytes()[:FILE_BYTES_MAX]))


def _check_private(file: Path) -> None:
    """Checks that only this user can access the key. A key owned by root may be group-readable, as in Kubernetes."""
    found = _reading(file, file.stat)
    shared = stat.S_IMODE(found.st_mode) & (0o037 if found.st_uid == 0 else 0o077)
    if found.st_uid not in (0, os.geteuid()):
        raise TlsError(
            f"the key belongs to another user: run the program as that user, or change the owner of {file} "
            f"(owner=`{found.st_uid}`)"
        )
    if shared:
        raise TlsError(
            f"other users can read or change the key: run `chmod 600 {file}`, as the user that runs the server "
            f"(mode=`{stat.S_IMODE(found.st_mode):o}`)"
        )


def _reading[T](file: Path, read: Callable[[], T]) -> T:
    try:
        return read()
    except OSError as error:
        raise TlsError(
            f"cannot read a certificate file: {(error.strerror or str(error)).lower()}; create the files with "
            f"`magnetar certs issue` (file=`{file}`)"
        ) from None
