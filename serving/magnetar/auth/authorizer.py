"""A broker's view of grants, tokens and the access mode. It watches the metadata store and decides from memory.

While the store is unavailable, the broker continues with the records that it has already read. A broker that is cut
off alone misses revocations, so it stops serving clients once its last complete listing is older than `max_age_s`. A
silent watch proves nothing and does not count. A record that cannot be decoded grants no access.

No command deletes the record of the mode. If it disappears, the metadata was lost, and the broker keeps its mode
and its rule for group ACLs.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

import structlog

from magnetar.auth.acls import marker_of
from magnetar.auth.grants import common_namespace
from magnetar.auth.permissions import Permissions
from magnetar.auth.static_tokens import PREFIX, is_token_id, presented
from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.metadata.model.access_codec import decode_acl, decode_known_permissions, decode_settings, decode_token
from magnetar.metadata.model.access_records import (
    AccessMode,
    AccessSettings,
    AclRecord,
    GrantRecord,
    GroupAcls,
    TokenRecord,
)
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Change, KeyValue, MetadataError, MetadataStore
from magnetar.metadata.watch_prefix import Follower
from magnetar.node.audit import FLUSH_S, AuditLog
from magnetar.node.authorization import (
    ANONYMOUS,
    SUFFICIENT,
    Authenticate,
    Authorizer,
    Caller,
    OpenStream,
    PortKind,
    Resource,
    Rule,
    TokenProblem,
    enforce,
    is_asked_again,
)
from magnetar.node.rpc import RpcError, unavailable
from magnetar.runtime.supervisor import Supervisor
from magnetar.v1 import common_pb2

SKEW_US = 30_000_000
"""Allowance for clock skew: a token is still accepted for this long after it expires."""
APPLIED_S = 1.0
"""How long a request that changes access waits for this broker to apply the change."""
LOOKUPS_PER_S = 20
"""Maximum number of unknown tokens looked up in the metadata store per second. Lookups are needed because a token may
be newer than this broker's view. The limit keeps an attacker from causing a store read with every invented token.
"""

Record = GrantRecord | AclRecord | TokenRecord | AccessSettings | None

STREAMS_CHECKED_S = 1.0
EXPIRED = "the token has expired: use a new one"
REVOKED = "the token was revoked: use another one"
WRONG_SECRET = "the token or password is wrong: use a valid token, or log in with SCRAM if the user has a password"
CERTIFICATE_EXPIRED = "the client's certificate has expired: connect with a new certificate"
OUTDATED = (
    "the metadata store does not respond, and this broker's tokens and grants are older than access_max_age_s: use "
    "another broker, or check that the store is running"
)
LISTINGS_PER_MAX_AGE = 4
CALLERS_CACHED_MAX = 10_000

_allowing_group: ContextVar[str] = ContextVar("allowing_group", default="")
"""The group that allowed the task's latest call, or "". A change is audited by the task that has just checked it."""

log = structlog.get_logger("magnetar.access")


class AccessView:
    """An in-memory copy of the access records, used to authenticate and authorize callers.

    The broker's servers consult `authorizer`. `mode`, the grants and the tokens reflect the store's latest response.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        now_us: Callable[[], int],
        audit: AuditLog,
        max_age_s: float = math.inf,
        *,
        identity_provider: Authenticate | None = None,
    ) -> None:
        self._max_age_s = max_age_s
        self._loop = asyncio.get_running_loop()
        self.anonymous_streams = 0
        self.mode = AccessMode.OFF
        self.group_acls = GroupAcls.UNDECIDED
        self._records: dict[str, Record] = {}
        self._grants: dict[str, list[GrantRecord]] = {}
        self._acls: dict[str, list[AclRecord]] = {}
        self._permissions: dict[tuple[str, tuple[str, ...]], Permissions] = {}
        """The permissions of the callers that have needed them since the last change."""
        self._tokens: dict[str, TokenRecord] = {}
        self._store = store
        self._keyspace = keyspace
        self._now_us = now_us
        self._revision = 0
        self._applied = asyncio.Event()
        self._lookups, self._lookups_since_s = 0, 0.0
        self._follower = Follower(
            store,
            keyspace.access_prefix(),
            self._listed,
            self._changed,
            parse=lambda item: (item.key, self._decoded(item)),
        )
        self._follower.interval_s_max = max_age_s / LISTINGS_PER_MAX_AGE
        self._audit = audit
        self._enforced = enforce(self._granted)
        self.authorizer = Authorizer(
            keyspace.cluster,
            self.authenticate,
            self.authorize,
            self._decided,
            self._administered,
            check_current=self._check_current,
            has_acl=lambda caller, resource: bool(self.permissions_of(caller).indexed_acls.allowing(resource)),
            certified=self._certified,
        )
        self.identity_provider = identity_provider
        """Authenticates tokens that this cluster did not issue. Raises TokenProblem for an invalid token."""

    async def start(self, tasks: Supervisor | None = None) -> None:
        """Loads all access records. No port may be opened before this returns. Raises MetadataUnavailable."""
        await self._follower.start(tasks)
        if tasks is not None and self._audit.has_file:
            tasks.every(FLUSH_S, self._audit.flush, "write the audit log")

    async def close(self) -> None:
        self._audit.close()
        await self._follower.close()

    async def check_streams(self) -> None:
        """Closes streams whose token has expired or been revoked, and all clients' streams if the view is too old."""
        streams = list(self.authorizer.streams)
        self.anonymous_streams = sum(stream.caller.principal == ANONYMOUS for stream in streams)
        if self.mode is AccessMode.ENFORCE:
            self._end_unproven(streams)
        if self._is_outdated():
            for stream in streams:
                if stream.caller.port is not PortKind.SERVERS:
                    stream.start_over(OUTDATED)
        self._audit.write_repeated()

    @property
    def age_s(self) -> float:
        """The time since the broker last read all access records."""
        return self._loop.time() - self._follower.listed_at_s

    def _is_outdated(self) -> bool:
        # The view expires one interval early, so that `check_streams` has ended all streams by the maximum age.
        return self.is_enforced and self.age_s > self._max_age_s - STREAMS_CHECKED_S

    def _check_current(self) -> None:
        if self._is_outdated():
            raise unavailable(OUTDATED, retry_after_ms=RETRY_AFTER_MS)

    async def applied(self, revision: int) -> None:
        """Waits until this broker has applied the change with the given revision, for at most APPLIED_S."""
        try:
            async with asyncio.timeout(APPLIED_S):
                while self._revision < revision:
                    self._applied.clear()
                    await self._applied.wait()
        except TimeoutError:
            log.warning("this broker has not received the access change yet", revision=revision)

    @property
    def is_enforced(self) -> bool:
        return self.mode is AccessMode.ENFORCE

    @property
    def requires_group_acls(self) -> bool:
        return self.group_acls is GroupAcls.REQUIRED

    # --- authorization ---

    def authorize(self, caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        """Implements `authorizer.Authorize`.

        On the port for servers, certificates are enforced in every access mode. This locks no client out, because that
        port has always required certificates.
        """
        if self.mode is not AccessMode.ENFORCE and caller.port is not PortKind.SERVERS:
            return None
        return self._enforced(caller, rule, resource)

    def _decided(self, caller: Caller, rule: Rule, resource: Resource | None, problem: str | None) -> None:
        """Writes a denial, or a would-be denial in OBSERVE mode, to the audit log. Implements `authorizer.Decided`."""
        observed = self.mode is AccessMode.OBSERVE and problem is None
        if observed and not is_asked_again(rule, resource):
            problem = self._enforced(caller, rule, resource)
        if problem is not None:
            self._audit.refused(caller, problem, rule, resource, observed=observed)
        elif caller.groups:
            needed = Rule.OPERATE if rule is Rule.MOVE else rule
            found = self.permissions_of(caller).allowance(needed, resource) if needed in SUFFICIENT else None
            _allowing_group.set("" if found is None or found.principal == caller.principal else found.principal)

    def _administered(self, caller: Caller, request: Any, error: str) -> None:
        """Writes an administrative request to the audit log. Implements `authorizer.Administered`.

        With access control off, callers cannot be told apart, so the request is logged only if there is an audit file.
        """
        if self.mode is not AccessMode.OFF or self._audit.has_file:
            group = _allowing_group.get()
            self._audit.administered(caller, request, error, group if group in caller.groups else "")

    def seen_namespace(self, caller: Caller) -> str:
        """Returns the `tenant/namespace` or `tenant` that contains all topics visible to the caller.

        An empty string means that all topics have to be checked.
        """
        if not self.is_enforced or caller.port is PortKind.SERVERS:
            return ""
        return common_namespace(self.permissions_of(caller).grants)

    def grants_of(self, principal: str) -> Sequence[GrantRecord]:
        return self._grants.get(principal, ())

    def known_grants(self) -> list[tuple[str, GrantRecord]]:
        """Returns all grants with their keys, in key order."""
        return sorted((key, record) for key, record in self._records.items() if isinstance(record, GrantRecord))

    def known_acls(self) -> list[AclRecord]:
        return [acl for acls in self._acls.values() for acl in acls]

    def acls_of(self, principal: str) -> Sequence[AclRecord]:
        return self._acls.get(principal, ())

    def permissions_of(self, caller: Caller) -> Permissions:
        if (found := self._permissions.get(key := (caller.principal, caller.groups))) is None:
            if len(self._permissions) >= CALLERS_CACHED_MAX:
                self._permissions.clear()
            holders = caller.principal, *caller.groups
            grants = [grant for holder in holders for grant in self.grants_of(holder)]
            acls = [acl for holder in holders for acl in self.acls_of(holder)]
            found = Permissions(caller.principal, grants, acls, requires_group_acls=self.requires_group_acls)
            self._permissions[key] = found
        return found

    def known_tokens(self) -> list[TokenRecord]:
        return sorted(self._tokens.values(), key=lambda token: (token.name, token.created_us, token.token_id))

    def _granted(self, caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        problem = self.permissions_of(caller).problem(rule, resource)
        return problem and (caller.login_problem or problem)

    # --- authentication ---

    async def authenticate(self, token: str, caller: Caller, user: str = "") -> Caller:
        """Implements `authorizer.Authenticate`. `user` is the name that the client has sent with its token, if any.

        Unless access is enforced, an invalid token is treated as no token, because test set-ups send dummy passwords.
        In the mode OFF, which logs no such tokens, the wrong secret of a known user is rejected all the same.
        """
        try:
            return await self._identified(token, caller)
        except RpcError as refused:
            self.login_failed(caller, refused)
            if self.mode is AccessMode.OFF and (known := self._with_another_secret(token, user)):
                self._audit.refused(replace(caller, token_id=known.token_id), WRONG_SECRET, None, None, observed=False)
                raise _not_authenticated(WRONG_SECRET) from None
            if self.mode is AccessMode.ENFORCE:
                raise
            return caller

    def _with_another_secret(self, text: str, user: str) -> TokenRecord | None:
        """Returns the token or password that a login names, unless `text` is that token."""
        if (given := presented(text)) is not None and (token := self._tokens.get(given.token_id)):
            return None if given.is_that_of(token) else token
        named = (one for one in self._tokens.values() if user in (one.name, PREFIX + one.token_id))
        return next(named, None) if user else None

    def login_failed(self, caller: Caller, refused: RpcError) -> None:
        """Writes a rejected token or certificate to the audit log, with the id of the token if it is known."""
        if isinstance(problem := refused.__cause__, TokenProblem):
            caller = replace(caller, token_id=problem.token_id)
        if self.mode is not AccessMode.OFF:
            why = str(problem or refused.message)
            self._audit.refused(caller, why, None, None, observed=self.mode is AccessMode.OBSERVE)

    async def _identified(self, text: str, caller: Caller) -> Caller:
        given = presented(text)
        token_id = given.token_id if given is not None and is_token_id(given.token_id) else ""
        if caller.port is PortKind.PLAIN:
            raise _rejected(
                "the token was sent in plain text, where others can read it: revoke it, and connect to the TLS port",
                token_id,
            )
        if given is None and self.identity_provider is not None:
            try:
                return await self.identity_provider(text, caller)
            except TokenProblem as problem:
                raise _not_authenticated("the token is not valid, or has expired: use another one") from problem
        token = None if given is None else await self.token(given.token_id)
        if given is None or token is None or not given.is_that_of(token):
            raise _rejected("the token is not valid, or was revoked: use another one", token_id)
        return self.proven(token, caller)

    def proven(self, token: TokenRecord, caller: Caller) -> Caller:
        """Returns the authenticated caller, once the caller has proved knowledge of the token.

        Raises RpcError(UNAUTHENTICATED) if the token has expired.
        """
        if self._now_us() > token.expires_us + SKEW_US:
            raise _not_authenticated(EXPIRED) from TokenProblem(
                f"the token of {token.principal} has expired", token.token_id
            )
        return caller.logged_in(token.principal, 0 if token.is_password else token.expires_us, token.token_id)

    def _certified(self, caller: Caller, chain: bytes) -> Caller:
        """Implements `Authorizer.certified`."""
        # Imported here so that processes without TLS need neither the library nor its memory.
        from magnetar.node.client_certificates import holder_of

        try:
            holder = holder_of(chain)
        except TokenProblem as problem:
            self.login_failed(caller, refused := _not_authenticated(str(problem)))
            raise refused from None
        caller = replace(caller, certificates=chain, certificate_serial=holder.serial)
        caller = caller.logged_in(holder.principal, holder.ends_us)
        if self._now_us() > holder.ends_us:
            # The error is retriable, because the client may already have a new certificate for its next connection.
            self.login_failed(caller, refused := unavailable(CERTIFICATE_EXPIRED))
            raise refused
        return caller

    def left_ms(self, caller: Caller) -> int:
        """Returns the milliseconds until the caller's token expires (at least 1), or 0 if it never expires."""
        return max((caller.ends_us - self._now_us()) // 1_000, 1) if caller.ends_us else 0

    async def token(self, token_id: str) -> TokenRecord | None:
        """Returns the token's record, or None if it does not exist or was revoked. Raises RpcError(UNAVAILABLE)."""
        return self._tokens.get(token_id) or await self._looked_up(token_id)

    async def _looked_up(self, token_id: str) -> TokenRecord | None:
        """Looks up a token in the metadata store, in case it was just created through another broker."""
        if not (token_id.isascii() and token_id.isalnum()):
            return None
        self._count_lookup()
        try:
            found = await self._store.get(self._keyspace.token(token_id))
        except MetadataError:
            raise unavailable("the token cannot be checked because the metadata store does not respond") from None
        # Trust the record only if it is newer than this broker's view. If it is older and the view lacks it, the token
        # was revoked and the read was stale.
        if found is None or found.mod_revision <= self._revision:
            return self._tokens.get(token_id)
        self._records[found.key] = record = self._decoded(found)
        if isinstance(record, TokenRecord):
            self._tokens[token_id] = record
        return self._tokens.get(token_id)

    def _count_lookup(self) -> None:
        """Counts a token lookup. Raises RpcError(UNAVAILABLE) if the rate limit is exceeded."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._lookups_since_s >= 1:
            self._lookups, self._lookups_since_s = 0, now_s
        if self._lookups >= LOOKUPS_PER_S:
            raise unavailable("too many unknown tokens: try again", retry_after_ms=RETRY_AFTER_MS)
        self._lookups += 1

    # --- open streams ---

    def _end_unproven(self, streams: Iterable[OpenStream]) -> None:
        now_us = self._now_us()
        for stream in streams:
            caller = stream.caller
            if caller.is_certified and now_us > caller.ends_us:
                self._audit.refused(caller, CERTIFICATE_EXPIRED, None, None, observed=False)
                stream.start_over(CERTIFICATE_EXPIRED)
            elif caller.token_id and caller.token_id not in self._tokens:
                self._audit.refused(caller, REVOKED, None, None, observed=False)
                stream.end(REVOKED)
            elif caller.ends_us and now_us > caller.ends_us + SKEW_US:
                if caller.token_id:  # The users of an identity provider replace their tokens all the time.
                    self._audit.refused(caller, EXPIRED, None, None, observed=False)
                stream.end(EXPIRED)

    def _check_streams(self, principals: set[str] | None) -> None:
        """Rechecks open streams after a change and closes whatever their callers are no longer permitted to use.

        `principals` are those whose permissions have changed, or None if the change affects all callers.
        """
        streams = list(self.authorizer.streams)
        if self.mode is AccessMode.ENFORCE:
            self._end_unproven(streams)
        for stream in streams:
            if principals is None or not principals.isdisjoint((stream.caller.principal, *stream.caller.groups)):
                stream.check_permissions()

    # --- following the store ---

    def _listed(self, found: Sequence[tuple[str, Record]]) -> None:
        self._records = dict(found)
        # Use the revision of the listing. The highest revision of the listed records would be too low if a deletion
        # came later.
        self._apply(self._follower.revision)

    def _changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.current is None:
                self._records.pop(change.key, None)
            else:
                self._records[change.key] = self._decoded(change.current)
        self._apply(max(change.revision for change in changes))

    def _decoded(self, item: KeyValue) -> Record:
        """Decodes an access record. A record that cannot be decoded grants no access."""
        is_mode, acls_prefix = item.key == self._keyspace.access_mode(), self._keyspace.acls_prefix()
        try:
            if is_mode:
                return decode_settings(item.value)
            if item.key.startswith(self._keyspace.tokens_prefix()):
                return decode_token(item.value)
            if item.key.startswith(acls_prefix):
                return decode_acl(item.value)
            return decode_known_permissions(item.value) if item.key.startswith(self._keyspace.grants_prefix()) else None
        except DamagedRecord as damage:
            log.error(
                "an access record cannot be decoded, so it grants no permissions", key=item.key, problem=str(damage)
            )
            if item.key.startswith(acls_prefix):  # The ACL may have restricted its principal.
                return marker_of(unquote(item.key.removeprefix(acls_prefix).partition("/")[0]))
            return AccessSettings(AccessMode.ENFORCE, GroupAcls.REQUIRED) if is_mode else None

    def _apply(self, revision: int) -> None:
        settings, grants, acls = (self.mode, self.group_acls), self._grants, self._acls
        self._tokens, self._grants = {}, defaultdict(list)
        self._acls, self._permissions = defaultdict(list), {}
        for record in self._records.values():
            if isinstance(record, GrantRecord):
                self._grants[record.principal].append(record)
            elif isinstance(record, AclRecord):
                self._acls[record.principal].append(record)
            elif isinstance(record, TokenRecord):
                self._tokens[record.token_id] = record
            elif record is not None:
                self.mode, self.group_acls = record.mode, record.group_acls
        self._revision = max(self._revision, revision)
        self._applied.set()
        is_for_all = settings != (self.mode, self.group_acls)
        self._check_streams(None if is_for_all else _differing(grants, self._grants) | _differing(acls, self._acls))


def _differing(before: Mapping[str, object], after: Mapping[str, object]) -> set[str]:
    return {principal for principal in before.keys() | after.keys() if before.get(principal) != after.get(principal)}


def _not_authenticated(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_UNAUTHENTICATED, message)


def _rejected(message: str, token_id: str) -> RpcError:
    """Returns the error for a token, with a cause from which the audit log takes the token's id."""
    refused = _not_authenticated(message)
    refused.__cause__ = TokenProblem(message, token_id)
    return refused
