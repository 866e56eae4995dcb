"""Manages the credentials of a secure standalone server, in the `security` folder of its data directory.

    ca.crt, ca.key    the CA, which is used only for this cluster
    broker/           the certificate, which names all hosts that clients connect to
    admin.token       the token of `token:admin`, which has all permissions
    client.toml       a context for clients on this host

The server renews the certificate and the token itself, long before they expire. The token is written last. If its file
is missing, the next start grants the administrator's permissions again.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import structlog
from prometheus_client import CollectorRegistry

from magnetar.auth.grants import ALL_TOPICS
from magnetar.auth.static_tokens import new_token, presented
from magnetar.metadata.model.access_codec import decode_token, encode_grant, encode_mode, encode_token
from magnetar.metadata.model.access_records import AccessMode, Action, GrantRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, Put
from magnetar.node.certificates import facts_of, names
from magnetar.node.lifecycle import Stack
from magnetar.node.tls import CA_FILE, CERTIFICATE_FILE, ServerCertificate, TlsError
from magnetar.roles.certificates import (
    CA_KEY_FILE,
    CertificatesError,
    create_authority,
    issue_certificate,
    write_files,
)
from magnetar.roles.errors import StandaloneError
from magnetar.runtime.clock import wall_clock_us
from magnetar.runtime.supervisor import Supervisor

TOKEN_FILE = "admin.token"
CONTEXT_FILE = "client.toml"
ADMIN = "admin"
GIVER = "standalone"
HERE = ("localhost", "127.0.0.1", "::1")

CA_DAYS = 3650
LIFE = timedelta(days=365)
RENEWED_BEFORE = timedelta(days=120)
CHECKED_S = 3600.0

log = structlog.get_logger("magnetar.security")


class StandaloneSecurity:
    """Creates and renews the credentials. `hosts` are the names that clients on other hosts connect to."""

    certificate: ServerCertificate

    def __init__(self, folder: Path, hosts: Sequence[str], store: MetadataStore, keyspace: Keyspace) -> None:
        self.tls_dir = folder / "broker"
        self._folder = folder
        self._hosts = list(dict.fromkeys((*HERE, *(host.strip("[]") for host in hosts))))
        self._store = store
        self._keyspace = keyspace

    async def start(self, registry: CollectorRegistry, parts: Stack, *, reset: bool) -> None:
        """Creates any missing credentials, and keeps them valid until `parts` is closed.

        Args:
            reset: Whether to enforce access control and give the administrator all permissions, regardless of changes
                made since the first start.

        Raises StandaloneError or MetadataError.
        """
        try:
            self._renew_certificate()
            self.certificate = ServerCertificate(self.tls_dir, registry)
            if reset or not (self._folder / TOKEN_FILE).exists():
                await self._enforce()
            await self._renew_token()
        except (CertificatesError, TlsError) as refused:
            raise StandaloneError(str(refused)) from None
        tasks = Supervisor(log, is_operational=lambda error: isinstance(error, CertificatesError | MetadataError))
        tasks.keep_running(self.certificate.follow, "follow the certificate")
        tasks.every(CHECKED_S, self._keep_valid, "renew the certificate and the token")
        parts.push_tasks("certificate", tasks)

    def _renew_certificate(self) -> None:
        """Creates the CA if it is missing, and issues a new certificate if needed. Raises CertificatesError."""
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise CertificatesError(f"cannot create `{self._folder}`: {(error.strerror or '').lower()}") from None
        if not (self._folder / CA_FILE).exists():
            if not self.tls_dir.exists():
                # If the first start was killed between writing the CA's key and its certificate, only the key exists.
                # The key has signed nothing, so it can be replaced.
                (self._folder / CA_KEY_FILE).unlink(missing_ok=True)
            create_authority(self._folder, self._keyspace.cluster, CA_DAYS)
        if not self._has_certificate():
            issue_certificate(self._folder, "broker", self._hosts, LIFE.days, self._keyspace.cluster)

    def _has_certificate(self) -> bool:
        try:
            facts = facts_of((self.tls_dir / CERTIFICATE_FILE).read_bytes())
        except OSError, ValueError:
            return False
        return datetime.now(UTC) < facts.ends - RENEWED_BEFORE and all(names(facts, host) for host in self._hosts)

    async def _enforce(self) -> None:
        permissions = frozenset({Action.ADMIN, Action.OPERATE})
        grant = GrantRecord(f"token:{ADMIN}", ALL_TOPICS, permissions, granted_by=GIVER, granted_us=wall_clock_us())
        key = self._keyspace.grant(grant.principal, grant.topics, grant.subscriptions)
        mode = Put(self._keyspace.access_mode(), encode_mode(AccessMode.ENFORCE))
        await self._store.txn([], [Put(key, encode_grant(grant)), mode])

    async def _renew_token(self) -> None:
        """Writes a new token if the current one expires soon or was revoked. The old token is not revoked."""
        if await self._has_token():
            return
        now_us = wall_clock_us()
        text, token = new_token(ADMIN, now_us + LIFE // timedelta(microseconds=1), GIVER, now_us)
        await self._store.txn([], [Put(self._keyspace.token(token.token_id), encode_token(token))])
        write_files(self._folder, {TOKEN_FILE: f"{text}\n".encode()})

    async def _has_token(self) -> bool:
        try:
            given = presented((self._folder / TOKEN_FILE).read_text().strip())
        except OSError, ValueError:
            return False
        found = None if given is None else await self._store.get(self._keyspace.token(given.token_id))
        if given is None or found is None:
            return False
        token = decode_token(found.value)
        ends_soon = token.expires_us - RENEWED_BEFORE // timedelta(microseconds=1) < wall_clock_us()
        return given.is_that_of(token) and not ends_soon

    def write_context(self, server: str) -> Path:
        """Writes the context file for clients of this server, and returns its path. Raises StandaloneError."""
        text = f'server = "{server}"\nca = "{CA_FILE}"\ntoken_file = "{TOKEN_FILE}"\n'
        try:
            write_files(self._folder, {CONTEXT_FILE: text.encode()})
        except CertificatesError as refused:
            raise StandaloneError(str(refused)) from None
        return self._folder / CONTEXT_FILE

    async def _keep_valid(self) -> None:
        await asyncio.to_thread(self._renew_certificate)
        await self._renew_token()
