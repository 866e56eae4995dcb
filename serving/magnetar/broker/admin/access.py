"""Admin handlers for access control: grants, tokens, and the mode in which brokers apply them.

Every change is a single compare-and-set. The broker responds once the change is durable and applied on this broker. The
other brokers apply it within a second.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from urllib.parse import quote

from magnetar.auth.acl_admin import KafkaAclAdmin
from magnetar.auth.acl_records import AclRecords
from magnetar.auth.acl_validation import UnsupportedAcl, check_storable
from magnetar.auth.acls import marker_of
from magnetar.auth.authorizer import AccessView
from magnetar.auth.grants import (
    ALL_TOPICS,
    checked_principal,
    checked_subscriptions,
    checked_topics,
    is_locked_out,
    topics_cover,
)
from magnetar.auth.static_tokens import PREFIX, new_token
from magnetar.auth.stored_settings import change_settings
from magnetar.broker.health.plaintext import read_plain_links
from magnetar.broker.server.limits import page_size
from magnetar.catalog.errors import checked_name, operation_refused, too_many_changes, topic_name
from magnetar.catalog.updates import RecordUpdater
from magnetar.metadata import listing
from magnetar.metadata.cluster.barrier import access_warning
from magnetar.metadata.cluster.feature_level import read_level
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.deletion import deleting
from magnetar.metadata.model.access_codec import (
    decode_grant,
    decode_known_permissions,
    decode_token,
    encode_grant,
    encode_token,
    grant_from_message,
    grant_to_message,
    mode_from_message,
    mode_to_message,
    token_to_message,
)
from magnetar.metadata.model.access_records import (
    OF_THE_CLUSTER,
    AccessMode,
    AclOperation,
    AclRecord,
    Action,
    GrantRecord,
    PortRisk,
    ResourceType,
    TokenRecord,
)
from magnetar.metadata.model.codec import DamagedRecord, decode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, SAFE_DEFAULTS
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.metadata.store import (
    Compare,
    Delete,
    KeyValue,
    MetadataStore,
    MetadataUnavailable,
    Put,
    absent,
    unchanged,
)
from magnetar.node.authorization import ANONYMOUS, CERTIFICATE_PREFIX, Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.node.settings import BrokerSettings
from magnetar.v1 import access_pb2 as pb
from magnetar.wire.names import InvalidName, TopicName

LISTED_AFTER_END_US = 30 * 86_400_000_000
"""How long an expired token is kept, so that operators can see which token a program is still using."""
FORGOTTEN_AT_ONCE = 50
"""Maximum number of long-expired tokens deleted whenever a token is created, so that they do not accumulate."""


class AccessAdmin:
    """Implements the methods of AccessService."""

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        view: AccessView,
        now_us: Callable[[], int],
        trusts_clock: Callable[[], bool],
        settings: BrokerSettings,
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._view = view
        self._now_us = now_us
        self._trusts_clock = trusts_clock
        self.acls = AclRecords(store, keyspace, view)
        self._kafka_acls = KafkaAclAdmin(
            self.acls, view, settings.kafka_namespace, serves_kafka=bool(settings.kafka_listen)
        )

    # --- grants ---

    @rpc("ChangeGrant", needs=Rule.GRANTS, changes=Changes.AUDITED)
    async def change_grant(self, request: pb.ChangeGrantRequest, context: Context) -> pb.ChangeGrantResponse:
        wanted = _checked(request.grant, is_revoked=request.revoke)
        stored = {_identity(grant): grant for grant in await self._stored(wanted.principal)}
        if request.revoke:
            changed, change = _named(request.grant, wanted, stored.values(), context), _without(wanted.actions)
        else:
            _check_may_give(wanted, context)
            changed, change = [wanted], _with(wanted, context.caller.principal, self._now_us())
        operator_stays: list[Compare] = []
        if request.revoke and Action.OPERATE in (wanted.actions or Action):
            operator_stays = await self._check_operated(wanted.principal, map(self._key, changed))
        is_partial = wanted.actions or request.grant.topics or request.grant.subscriptions
        revokes_all = request.revoke and not is_partial and not request.dry_run
        async with self.acls.revoking_all(wanted.principal, context) if revokes_all else nullcontext():
            for grant in changed:
                after = await self._change(grant, change, operator_stays, dry_run=request.dry_run)
                stored.pop(_identity(grant), None)
                if after is not None:
                    stored[_identity(grant)] = after
        shown = [grant for grant in stored.values() if _may_manage(grant, context)]
        warning = await access_warning(self._store) if request.revoke and not request.dry_run else ""
        return pb.ChangeGrantResponse(grants=map(grant_to_message, shown), warning=warning)

    async def _stored(self, principal: str) -> list[GrantRecord]:
        """Reads the principal's grants from the store rather than from the watched copy.

        A revocation then also covers a grant that another broker has just stored.
        """
        prefix = self._keyspace.grants_prefix(_encoded(principal))
        present = (await compare_with_present(self._store, self._keyspace)).revision
        return [decode_grant(item.value) async for item in listing.items(self._store, prefix, at_least=present)]

    async def manageable_grants(self, context: Context, *, to_revoke: bool = False) -> list[GrantRecord]:
        """Reads all grants that the caller may manage. With `to_revoke`, the result is never stale.

        Raises MetadataUnavailable.
        """
        present = (await compare_with_present(self._store, self._keyspace)).revision if to_revoke else 0
        stored = listing.items(self._store, self._keyspace.grants_prefix(), at_least=present)
        grants = [decode_known_permissions(item.value) async for item in stored]
        return [grant for grant in grants if _may_manage(grant, context)]

    def _key(self, grant: GrantRecord) -> str:
        return self._keyspace.grant(_encoded(grant.principal), grant.topics, grant.subscriptions)

    async def _change(
        self,
        grant: GrantRecord,
        change: Callable[[GrantRecord | None], GrantRecord | None],
        compares: Sequence[Compare],
        *,
        dry_run: bool,
    ) -> GrantRecord | None:
        """Applies `change` to the stored grant and returns the result. Raises RpcError or MetadataUnavailable."""
        updater = RecordUpdater(self._store, self._keyspace, "grant", decode_grant, encode_grant, None)
        update = partial(updater.update, self._key(grant), grant.principal, change, also=compares, dry_run=dry_run)
        try:
            after, revision = await update()
        except MetadataUnavailable:
            # A revocation may have taken effect, and the client's retry would then fail with "no such grant".
            after, revision = await update()
        await self._view.applied(revision)
        return after

    @rpc("ListGrants", needs=Rule.GRANTS, changes=Changes.NOTHING)
    async def list_grants(self, request: pb.ListGrantsRequest, context: Context) -> pb.ListGrantsResponse:
        if request.kafka_acls:
            return self._kafka_acls.page(request, page_size(request.limit), context)
        topic = topic_name(request.topic) if request.topic else ""
        size = page_size(request.limit)
        found = [
            (key, grant)
            for key, grant in self._view.known_grants()
            if key > request.after
            if request.principal in ("", grant.principal)
            if request.granted_by in ("", grant.granted_by)
            if not topic or topics_cover(grant.topics, topic)
            if _may_manage(grant, context)
        ]
        page = found[:size]
        return pb.ListGrantsResponse(
            grants=[grant_to_message(grant) for _, grant in page],
            more=len(found) > size,
            last=page[-1][0] if page else "",
        )

    @rpc("ChangeKafkaAcl", needs=Rule.GRANTS, changes=Changes.AUDITED)
    async def change_kafka_acl(self, request: pb.ChangeKafkaAclRequest, context: Context) -> pb.ChangeKafkaAclResponse:
        await self._kafka_acls.change(_checked_acl(request.acl), request, context)
        warning = await access_warning(self._store) if request.revoke and not request.dry_run else ""
        return pb.ChangeKafkaAclResponse(warning=warning)

    # --- the mode ---

    @rpc("ConfigureAccess", needs=Rule.OPERATE, changes=lambda request: request.mode)
    async def configure(self, request: pb.ConfigureAccessRequest, _context: Context) -> pb.ConfigureAccessResponse:
        mode, blockers, warning = self._view.mode, list[str](), ""
        if request.mode != pb.ACCESS_MODE_UNSPECIFIED:
            try:
                mode = mode_from_message(request.mode)
            except DamagedRecord as error:
                raise invalid_argument(str(error)) from None
            blockers = await self._blockers(mode)
            if blockers and not request.dry_run:
                raise operation_refused(f"the access mode cannot be changed yet: {'; '.join(blockers)}")
            if not request.dry_run:
                await change_settings(self._store, self._keyspace, self._view, lambda one: replace(one, mode=mode))
                warning = await access_warning(self._store) if mode is AccessMode.ENFORCE else ""
        return pb.ConfigureAccessResponse(mode=mode_to_message(mode), obstacles=blockers, warning=warning)

    async def _blockers(self, mode: AccessMode) -> list[str]:
        """Returns the reasons why the mode cannot be set yet, each with its remedy."""
        if mode is not AccessMode.ENFORCE:
            return await self._opened_ports()
        blockers = await read_plain_links(self._store, self._keyspace)
        operators = [grant.principal for grant, _ in self._operators(self._grants(), self._view.known_tokens())]
        if is_locked_out(operators, await self._brokers()):
            blockers.append(
                "no one could administer the cluster afterwards: set tls_listen on a broker, and create a token that "
                f"has a grant of operate on '{ALL_TOPICS}'"
            )
        return blockers

    async def _opened_ports(self) -> list[str]:
        """Returns why access control must stay enforced: brokers would let everyone in, and not start again."""
        if await read_level(self._store, self._keyspace) < FEATURE_LEVELS[SAFE_DEFAULTS]:
            return []
        names = [one.broker_id for one in await self._brokers() if one.port_risk is PortRisk.OPEN_UNLESS_ENFORCED]
        remedy = f"restart them with --insecure first, or grant permissions to {ANONYMOUS} instead"
        problem = f"other hosts could then use brokers without a login: {remedy} (brokers=`{', '.join(names)}`)"
        return [problem] if names else []

    async def _check_operated(self, principal: str, revoked: Iterable[str]) -> list[Compare]:
        """Checks that revoking these records leaves someone who can administer the cluster.

        Returns:
            Transaction conditions which require that the records of one remaining operator are unchanged. Without
            them, two operators could revoke each other's permissions at the same time.

        Raises:
            RpcError: Access is enforced, and no one could administer the cluster afterwards.
        """
        may_operate = any(Action.OPERATE in grant.actions for grant in self._view.grants_of(principal))
        if not self._view.is_enforced or not may_operate or not is_locked_out([], brokers := await self._brokers()):
            return []
        # Read from the store: another broker may have created a replacement token a moment ago.
        stored = {item.key: item async for item in listing.items(self._store, self._keyspace.access_prefix())}
        before = self._records_of_operators(stored.values())
        for key in revoked:
            stored.pop(key, None)
        left = self._records_of_operators(stored.values())
        for operator, records in left.items():
            if not is_locked_out([operator], brokers):
                return [unchanged(record.key, record.mod_revision) for record in records]
        if left.keys() != before.keys():
            raise operation_refused(
                "no one could administer the cluster afterwards: first create another token that has a grant of "
                f"operate on '{ALL_TOPICS}'"
            )
        return []

    def _records_of_operators(self, stored: Collection[KeyValue]) -> dict[str, list[KeyValue]]:
        """Returns the records that each operator depends on: an `operate` grant and, if needed, a valid token."""
        grants_prefix, tokens_prefix = self._keyspace.grants_prefix(), self._keyspace.tokens_prefix()
        grants = {decode_known_permissions(item.value): item for item in stored if item.key.startswith(grants_prefix)}
        tokens = {decode_token(item.value): item for item in stored if item.key.startswith(tokens_prefix)}
        return {
            grant.principal: [grants[grant]] if token is None else [grants[grant], tokens[token]]
            for grant, token in self._operators(grants, tokens)
        }

    async def _brokers(self) -> list[BrokerRegistration]:
        prefix = self._keyspace.brokers_prefix()
        return [decode_broker(item.value) async for item in listing.items(self._store, prefix)]

    def _grants(self) -> list[GrantRecord]:
        return [grant for _, grant in self._view.known_grants()]

    def _operators(
        self, grants: Iterable[GrantRecord], tokens: Iterable[TokenRecord]
    ) -> list[tuple[GrantRecord, TokenRecord | None]]:
        """Returns the usable `operate` grants, each with a valid token if its principal needs one.

        A password does not count, because `magnetar` commands cannot log in with it.
        """
        valid = {one.principal: one for one in tokens if one.expires_us > self._now_us() and not one.is_password}
        return [
            (grant, valid.get(grant.principal))
            for grant in grants
            if Action.OPERATE in grant.actions
            if grant.principal in valid or not grant.principal.startswith("token:")
        ]

    # --- tokens ---

    @rpc("CreateToken", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def create_token(self, request: pb.CreateTokenRequest, context: Context) -> pb.CreateTokenResponse:
        now_us = self._now_us()
        name = checked_name("token", request.name)
        if request.expires_us <= now_us:
            raise invalid_argument(f"the token's expiry time must be in the future (token=`{name}`)")
        if request.dry_run:
            planned = pb.Token(name=name, expires_us=request.expires_us)
            return pb.CreateTokenResponse(token=planned)
        secret, token = new_token(name, request.expires_us, context.caller.principal, now_us)
        key = self._keyspace.token(token.token_id)
        ended = [one for one in self._view.known_tokens() if one.expires_us + LISTED_AFTER_END_US < now_us]
        forgotten = [
            Delete(self._keyspace.token(one.token_id)) for one in ended[:FORGOTTEN_AT_ONCE] if self._trusts_clock()
        ]
        written = await self._store.txn([absent(key)], [Put(key, encode_token(token)), *forgotten])
        if not written.succeeded:
            raise too_many_changes("token", name)
        await self._view.applied(written.revision)
        return pb.CreateTokenResponse(secret=secret, token=token_to_message(token))

    @rpc("ListTokens", needs=Rule.OPERATE, changes=Changes.NOTHING)
    async def list_tokens(self, _request: pb.ListTokensRequest, _context: Context) -> pb.ListTokensResponse:
        return pb.ListTokensResponse(tokens=map(token_to_message, self._view.known_tokens()))

    @rpc("RevokeToken", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def revoke_token(self, request: pb.RevokeTokenRequest, _context: Context) -> pb.RevokeTokenResponse:
        key = self._keyspace.token(checked_name("token's id", request.token_id.removeprefix(PREFIX)))
        found = await self._store.get(key)
        if found is None:
            raise operation_refused(
                f"there is no such token: use an id from `magnetar access token list` (token_id=`{request.token_id}`)"
            )
        operator_stays = await self._check_operated(decode_token(found.value).principal, [key])
        if not request.dry_run:
            async with deleting(self._store, key, found.mod_revision):
                written = await self._store.txn(operator_stays, [Delete(key)])
                if not written.succeeded:
                    raise too_many_changes("token", request.token_id)
                await self._view.applied(written.revision)
        warning = "" if request.dry_run else await access_warning(self._store)
        return pb.RevokeTokenResponse(token=token_to_message(decode_token(found.value)), warning=warning)


def _checked(message: pb.Grant, *, is_revoked: bool) -> GrantRecord:
    """Validates a grant from a request and returns its record. Raises RpcError(INVALID_ARGUMENT)."""
    try:
        grant = replace(
            grant_from_message(message),
            principal=checked_principal(message.principal),
            topics=checked_topics(message.topics or ALL_TOPICS),
            subscriptions=checked_subscriptions(message.subscriptions),
        )
    except (DamagedRecord, InvalidName) as error:
        raise invalid_argument(str(error)) from None
    if is_revoked:
        return grant
    if not grant.actions or not message.topics:
        raise invalid_argument("a grant needs topics and at least one action: produce, consume, admin, view or operate")
    if Action.ADMIN in grant.actions and grant.subscriptions != "*":
        raise invalid_argument(
            "admin cannot be limited to some subscriptions: grant consume for them, or admin without subscriptions"
        )
    if Action.OPERATE in grant.actions and grant.principal.startswith(CERTIFICATE_PREFIX):
        raise invalid_argument(
            "a client's certificate cannot operate the cluster: issue an operator's certificate from the cluster's CA"
        )
    if grant.topics != ALL_TOPICS and (wide := sorted(one.value for one in OF_THE_CLUSTER & grant.actions)):
        raise invalid_argument(
            f"{wide[0]} applies to the whole cluster: grant it on '{ALL_TOPICS}' (topics=`{grant.topics}`)"
        )
    return grant


def _checked_acl(message: pb.KafkaAcl) -> AclRecord:
    try:
        TopicName.parse(f"{message.namespace}/topic")
        principal = checked_principal(message.principal)
        kind, operation = ResourceType(message.resource_type), AclOperation(message.operation)
        acl = AclRecord(principal, message.namespace, kind, message.name, message.is_prefix, operation)
        if replace(acl, namespace="") != marker_of(principal):
            check_storable(acl)
    except (ValueError, UnsupportedAcl) as error:
        raise invalid_argument(str(error)) from None
    return acl


def _check_may_give(grant: GrantRecord, context: Context) -> None:
    """Checks that the caller may give this grant.

    Granting to callers without a token requires `operate`, so that a tenant's administrator cannot open topics to
    everyone.
    """
    if grant.principal == ANONYMOUS or OF_THE_CLUSTER & grant.actions:
        context.check(Rule.OPERATE, Resource())
    else:
        context.check(Rule.GRANTS, Resource(grant.topics))


def _may_manage(grant: GrantRecord, context: Context) -> bool:
    return context.allows(Rule.GRANTS, Resource(grant.topics))


def _encoded(principal: str) -> str:
    """Encodes the principal for use in a metadata key."""
    return quote(principal, safe=":@")


def _named(
    message: pb.Grant, wanted: GrantRecord, stored: Iterable[GrantRecord], context: Context
) -> list[GrantRecord]:
    """Returns the grants specified in a revoke request. Raises RpcError if the caller may not change them.

    Revoking `operate` or `view` requires `operate`. Otherwise an administrator of all topics could lock operators out.
    """
    if message.topics:
        context.check(Rule.GRANTS, Resource(wanted.topics))
    named = [
        grant
        for grant in stored
        if not message.topics or wanted.topics == grant.topics
        if message.subscriptions in ("", grant.subscriptions)
        if _may_manage(grant, context)
    ]
    taken = wanted.actions or frozenset(Action)
    if any(OF_THE_CLUSTER & grant.actions & taken for grant in named):
        context.check(Rule.OPERATE, Resource())
    if message.topics and all(grant.actions.isdisjoint(taken) for grant in named):
        # No grant matches, so the request fails. A success would suggest that the action was revoked, although a
        # broader grant may still allow the action.
        raise operation_refused(
            "there is no such grant: name the topics and subscriptions as `magnetar access list "
            f"{wanted.principal}` shows them (topics=`{wanted.topics}`)"
        )
    return named


def _identity(grant: GrantRecord) -> tuple[str, str]:
    return grant.topics, grant.subscriptions


def _with(wanted: GrantRecord, granted_by: str, granted_us: int) -> Callable[[GrantRecord | None], GrantRecord | None]:
    def change(before: GrantRecord | None) -> GrantRecord | None:
        if before is not None and wanted.actions <= before.actions:
            return before
        held = frozenset[Action]() if before is None else before.actions
        return replace(wanted, actions=held | wanted.actions, granted_by=granted_by, granted_us=granted_us)

    return change


def _without(actions: Iterable[Action]) -> Callable[[GrantRecord | None], GrantRecord | None]:
    """Returns a change that removes these actions from a grant, or all actions if none are given."""
    taken = frozenset(actions) or frozenset(Action)

    def change(before: GrantRecord | None) -> GrantRecord | None:
        if before is None or before.actions <= taken:
            return None
        return replace(before, actions=before.actions - taken)

    return change
