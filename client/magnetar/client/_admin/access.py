"""Access control, available as `client.admin.access`: grants, tokens, and the enforcement mode."""

import builtins
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Literal, TypeAlias, get_args

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.names import checked_name, checked_namespace, full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ACCESS_SERVICE
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.client.message import from_microseconds, to_microseconds
from magnetar.v1 import access_pb2

AccessAction: TypeAlias = Literal["produce", "consume", "admin", "view", "operate", "replicate"]
AccessModeName: TypeAlias = Literal["off", "observe", "enforce"]
GroupAclsName: TypeAlias = Literal["optional", "required"]

PAGE_SIZE = 1000

_ACTIONS: Mapping[str, access_pb2.Action] = {
    "produce": access_pb2.ACTION_PRODUCE,
    "consume": access_pb2.ACTION_CONSUME,
    "admin": access_pb2.ACTION_ADMIN,
    "view": access_pb2.ACTION_VIEW,
    "operate": access_pb2.ACTION_OPERATE,
    "replicate": access_pb2.ACTION_REPLICATE,
}
_MODES: Mapping[str, access_pb2.AccessMode] = {
    "off": access_pb2.ACCESS_MODE_OFF,
    "observe": access_pb2.ACCESS_MODE_OBSERVE,
    "enforce": access_pb2.ACCESS_MODE_ENFORCE,
}
_GROUP_ACLS: Mapping[str, access_pb2.GroupAcls] = {
    "undecided": access_pb2.GROUP_ACLS_UNSPECIFIED,
    "optional": access_pb2.GROUP_ACLS_OPTIONAL,
    "required": access_pb2.GROUP_ACLS_REQUIRED,
}
ACL_RESOURCES: Mapping[str, int] = {"topic": 2, "group": 3, "cluster": 4, "transactional-id": 5}
ACL_OPERATIONS: Mapping[str, int] = {
    "none": 0, "all": 2, "read": 3, "write": 4, "create": 5, "delete": 6, "alter": 7, "describe": 8,
    "cluster-action": 9, "describe-configs": 10, "alter-configs": 11, "idempotent-write": 12,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class AccessGrant:
    """The permissions that a principal has on a set of topics.

    Attributes:
        principal: "token:NAME", "user:SUBJECT", "group:NAME", "cert:NAME" or "anonymous".
        topics: A "tenant/namespace/topic" pattern. Each part may end in `*`.
        actions: The allowed actions. For topics these are produce, consume and admin; admin includes the other two and
            allows changing topics. For the cluster they are view and operate; operate includes view.
        subscriptions: The subscriptions to which `consume` applies. The pattern may end in `*`.
    """

    principal: str
    topics: str
    actions: tuple[str, ...]
    subscriptions: str
    granted_by: str
    granted: datetime


@dataclass(frozen=True, slots=True)
class KafkaAcl:
    """One of Kafka's ACLs that is not a grant. It applies only to Kafka's protocol, unless it is for a group.

    Attributes:
        principal: "token:NAME", "user:SUBJECT", "group:NAME", "cert:NAME" or "anonymous".
        operation: What is allowed, such as "read", "create" or "describe-configs". The operation "none" on the group
            "" allows nothing, and makes the principal need ACLs for groups and transactional ids.
        resource: "topic", "group", "transactional-id" or "cluster".
        name: The name of the resource, or "*" for all names. The cluster's name is "kafka-cluster".
        prefixed: Whether the ACL applies to all names that begin with `name`.
        namespace: The `kafka_namespace` of the brokers.
    """

    principal: str
    operation: str
    resource: str
    name: str
    prefixed: bool = False
    namespace: str = "public/default"


@dataclass(frozen=True, slots=True)
class AccessDecision:
    """The result of an access check.

    Attributes:
        grant: A grant that allows the action.
        kafka_acl: The ACL that allows the subscription or group, if no grant does.
        reason: Why the action is not allowed, with the remedy.
        kafka_reason: Why Kafka's port refuses the consumer group that has the name of the allowed subscription.
    """

    allowed: bool
    grant: AccessGrant | None
    kafka_acl: KafkaAcl | None = None
    reason: str = field(default="", compare=False)
    kafka_reason: str = ""


@dataclass(frozen=True, slots=True)
class AccessLoss:
    """What a principal loses on the topics of one of its grants when group ACLs become required.

    Attributes:
        topics: The topic pattern of the grant.
        kept: The patterns of the names that the principal can still use, up to 10.
        subscriptions: Existing subscriptions that it can no longer use, as pairs of topic and name.
        groups: Likewise, consumer groups of Kafka clients. The two lists have at most 10 items together.
        count: The number of existing subscriptions and groups that it can no longer use.
    """

    principal: str
    topics: str
    kept: tuple[str, ...]
    subscriptions: tuple[tuple[str, str], ...]
    groups: tuple[tuple[str, str], ...]
    count: int


@dataclass(frozen=True, slots=True)
class GroupAclStatus:
    """The cluster's rule for group ACLs, and the effects of changing it.

    Attributes:
        rule: "required", "optional", or "undecided", which has the effect of "optional".
        losses: Who loses what by the change, for up to 1,000 grants. `omitted_losses` counts the others.
        obstacles: The problems that prevent the change, each with its remedy.
        silent_brokers: The brokers whose consumer groups are missing from `losses`.
    """

    rule: str
    losses: tuple[AccessLoss, ...]
    omitted_losses: int
    obstacles: tuple[str, ...]
    silent_brokers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AccessStatus:
    """The cluster's access control status.

    Attributes:
        mode: "off", "observe" or "enforce".
        obstacles: The problems that prevent "enforce" mode, each with its remedy.
    """

    mode: str
    obstacles: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AccessIdentity:
    """A client's identity, as the cluster sees it.

    Attributes:
        principal: "token:NAME", "user:SUBJECT", "cert:NAME", "operator:NAME" or "anonymous".
        mode: The cluster's access mode. Unless it is "enforce", every client may do everything.
        expires: When the client's token or certificate expires, or None.
        group_acls: The cluster's rule, as in `GroupAclStatus`.
        groups: The user's groups at the identity provider, each as "group:NAME". Their grants and ACLs are included.
        feature_level: The cluster's feature level, or 0 if the broker is older than 0.7.0.
    """

    principal: str
    mode: str
    grants: tuple[AccessGrant, ...]
    expires: datetime | None
    kafka_acls: tuple[KafkaAcl, ...] = ()
    group_acls: str = "undecided"
    groups: tuple[str, ...] = ()
    feature_level: int = 0


@dataclass(frozen=True, slots=True)
class AccessToken:
    """A token that the cluster accepts. Its principal is "token:NAME". Several tokens may share a name."""

    id: str
    name: str
    expires: datetime
    created_by: str
    created: datetime


@dataclass(frozen=True, slots=True)
class NewToken(AccessToken):
    """A new token with its secret. The cluster does not store the secret, so it cannot be shown again."""

    secret: str = field(repr=False)


class AccessTokens(AdminCalls):
    """Manages tokens, as `client.admin.access.tokens`. These calls require the `operate` permission."""

    _service = ACCESS_SERVICE

    async def create(self, name: str, *, expires: timedelta | datetime, dry_run: bool = False) -> NewToken:
        """Creates a token for the principal `token:NAME`.

        Args:
            name: The token name.
            expires: The token's lifetime, or its expiry time.
            dry_run: If true, nothing is changed.

        Returns:
            The token, including the `secret` to pass to `connect(token=)`.
        """
        end = datetime.now(UTC) + expires if isinstance(expires, timedelta) else expires
        request = access_pb2.CreateTokenRequest(
            name=checked_name("token", name), expires_us=to_microseconds(end), dry_run=dry_run
        )
        response = await self._call("CreateToken", request, access_pb2.CreateTokenResponse)
        return NewToken(*_token_fields(response.token), response.secret)

    async def list(self) -> builtins.list[AccessToken]:
        """Returns all tokens, without their secrets."""
        response = await self._ask("ListTokens", access_pb2.ListTokensRequest(), access_pb2.ListTokensResponse)
        return [AccessToken(*_token_fields(token)) for token in response.tokens]

    async def revoke(self, id: str, *, dry_run: bool = False) -> AccessToken:
        """Revokes a token. Within a second, all brokers reject the token and close the streams that use it.

        Raises:
            OperationRefused: The cluster rejected the request.
        """
        request = access_pb2.RevokeTokenRequest(token_id=id, dry_run=dry_run)
        response = await self._call("RevokeToken", request, access_pb2.RevokeTokenResponse)
        _warn(response.warning)
        return AccessToken(*_token_fields(response.token))


class KafkaAcls(AdminCalls):
    """Manages the ACLs of Kafka's that are not grants, as `client.admin.access.kafka_acls`."""

    _service = ACCESS_SERVICE

    async def list(self, principal: str | None = None, topic: str | None = None) -> builtins.list[KafkaAcl]:
        """Returns the ACLs that the caller may manage.

        Args:
            principal: If set, selects the ACLs of this principal.
            topic: If set, selects the ACLs that apply to this topic.
        """
        request = access_pb2.ListGrantsRequest(
            principal=principal or "",
            topic="" if topic is None else full_topic(topic),
            limit=PAGE_SIZE,
            kafka_acls=True,
        )
        acls: list[KafkaAcl] = []
        while True:
            page = await self._ask("ListGrants", request, access_pb2.ListGrantsResponse)
            acls += map(_acl, page.kafka_acls)
            if not page.more or not page.kafka_acls:
                return sorted(acls, key=lambda one: (one.principal, one.resource, one.name, one.operation))
            request.after = page.last

    async def create(self, acl: KafkaAcl, *, dry_run: bool = False) -> None:
        """Stores an ACL unless it exists.

        After its first ACL for a group or a transactional id, a principal needs ACLs for both.
        """
        await self._change(acl, revoke=False, dry_run=dry_run)

    async def delete(self, acl: KafkaAcl, *, dry_run: bool = False) -> None:
        """Deletes an ACL if it exists. This never widens the principal's access."""
        await self._change(acl, revoke=True, dry_run=dry_run)

    async def _change(self, acl: KafkaAcl, *, revoke: bool, dry_run: bool) -> None:
        check_acl(acl)
        message = access_pb2.KafkaAcl(
            principal=acl.principal,
            namespace=acl.namespace,
            resource_type=ACL_RESOURCES[acl.resource],
            operation=ACL_OPERATIONS[acl.operation],
            name=acl.name,
            is_prefix=acl.prefixed,
        )
        request = access_pb2.ChangeKafkaAclRequest(acl=message, revoke=revoke, dry_run=dry_run)
        _warn((await self._call("ChangeKafkaAcl", request, access_pb2.ChangeKafkaAclResponse)).warning)


class AccessControl(AdminCalls):
    """Manages grants and their enforcement. A principal with `admin` on topics may grant permissions on them."""

    _service = ACCESS_SERVICE

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime) -> None:
        super().__init__(brokers, lifetime)
        self.tokens = AccessTokens(brokers, lifetime)
        self.kafka_acls = KafkaAcls(brokers, lifetime)

    async def grant(
        self,
        principal: str,
        topics: str,
        actions: AccessAction | Iterable[AccessAction],
        *,
        subscriptions: str = "*",
        dry_run: bool = False,
    ) -> builtins.list[AccessGrant]:
        """Grants a principal actions on topics, and returns all of the principal's grants.

        See `AccessGrant` for the meaning of the arguments.
        """
        return await self._change(principal, topics, actions, subscriptions, dry_run=dry_run)

    async def revoke(
        self,
        principal: str,
        topics: str | None = None,
        actions: AccessAction | Iterable[AccessAction] = (),
        *,
        subscriptions: str | None = None,
        dry_run: bool = False,
    ) -> builtins.list[AccessGrant]:
        """Revokes actions from the principal's grants that name exactly these topics and subscriptions.

        Args:
            principal: The principal.
            topics: The topic pattern of the grants. None matches any pattern.
            actions: The actions to revoke. If empty, all actions are revoked.
            subscriptions: The subscription pattern of the grants. None matches any pattern.
            dry_run: If true, nothing is changed.

        Returns:
            The remaining grants.
        """
        return await self._change(principal, topics or "", actions, subscriptions or "", revoke=True, dry_run=dry_run)

    async def _change(
        self,
        principal: str,
        topics: str,
        actions: AccessAction | Iterable[AccessAction],
        subscriptions: str,
        *,
        revoke: bool = False,
        dry_run: bool,
    ) -> builtins.list[AccessGrant]:
        named = [actions] if isinstance(actions, str) else actions
        grant = access_pb2.Grant(
            principal=principal, topics=topics, actions=map(_action, named), subscriptions=subscriptions
        )
        request = access_pb2.ChangeGrantRequest(grant=grant, revoke=revoke, dry_run=dry_run)
        response = await self._call("ChangeGrant", request, access_pb2.ChangeGrantResponse)
        _warn(response.warning)
        return [_grant(one) for one in response.grants]

    async def list(
        self, principal: str | None = None, topic: str | None = None, by: str | None = None
    ) -> builtins.list[AccessGrant]:
        """Returns the grants on topics that the caller administers.

        Args:
            principal: If set, selects the grants of this principal.
            topic: If set, selects the grants for this topic.
            by: If set, selects the grants that this principal issued.
        """
        request = access_pb2.ListGrantsRequest(
            principal=principal or "",
            topic="" if topic is None else full_topic(topic),
            granted_by=by or "",
            limit=PAGE_SIZE,
        )
        grants: list[AccessGrant] = []
        while True:
            page = await self._ask("ListGrants", request, access_pb2.ListGrantsResponse)
            grants += map(_grant, page.grants)
            if not page.more or not page.last:
                return grants
            request.after = page.last

    async def check(
        self,
        principal: str,
        action: AccessAction,
        topic: str | None = None,
        *,
        subscription: str | None = None,
        kafka_group: str | None = None,
        member_of: str | Iterable[str] = (),
    ) -> AccessDecision:
        """Checks whether the grants and ACLs allow a principal to perform an action, regardless of the access mode.

        Args:
            principal: The principal.
            action: The action.
            topic: The topic. Without one, checks whether the action is allowed on any topic.
            subscription: The subscription to consume with.
            kafka_group: The consumer group in which a Kafka client consumes, instead of a subscription.
            member_of: The names of a user's groups at the identity provider, which the cluster learns only from tokens.
                If one of them allows the action, it is the principal of the returned grant or ACL.

        Raises:
            OperationRefused: The broker is too old for this check.
        """
        if subscription and kafka_group:
            raise InvalidArgument("check either a subscription or a consumer group, not both")
        request = access_pb2.CheckAccessRequest(
            principal=principal,
            action=_action(action),
            topic="" if topic is None else full_topic(topic),
            subscription=subscription or kafka_group or "",
            is_kafka_group=bool(kafka_group),
            member_of=[f"group:{name}" for name in ([member_of] if isinstance(member_of, str) else member_of)],
        )
        response = await self._ask("CheckAccess", request, access_pb2.CheckAccessResponse)
        if (request.is_kafka_group or request.member_of) and not response.knows_groups:
            raise OperationRefused("the broker cannot check groups: upgrade it")
        return AccessDecision(
            response.allowed,
            _grant(response.grant) if response.HasField("grant") else None,
            _acl(response.kafka_acl) if response.HasField("kafka_acl") else None,
            response.reason,
            response.kafka_reason,
        )

    async def whoami(self) -> AccessIdentity:
        """Returns this client's identity, grants and ACLs. No permission is required.

        Raises:
            NotAuthenticated: The token is invalid and the cluster enforces access control.
        """
        response = await self._ask("WhoAmI", access_pb2.WhoAmIRequest(), access_pb2.WhoAmIResponse)
        return AccessIdentity(
            response.principal,
            _name_of(_MODES, response.mode),
            tuple(map(_grant, response.grants)),
            from_microseconds(response.expires_us) if response.expires_us else None,
            tuple(map(_acl, response.kafka_acls)),
            _name_of(_GROUP_ACLS, response.group_acls),
            tuple(response.groups),
            response.feature_level,
        )

    async def mode(self, mode: AccessModeName | None = None, *, dry_run: bool = False) -> AccessStatus:
        """Reads or changes the access mode, and returns the resulting status.

        Args:
            mode: The new mode, or None to keep the current mode. With "enforce", brokers reject requests that no grant
                allows. With "observe" they only log those requests, and with "off" they do neither.
            dry_run: If true, nothing is changed.

        Raises:
            OperationRefused: The servers are not ready for the new mode.
        """
        if mode is not None and mode not in _MODES:
            raise InvalidArgument(f"mode must be one of {', '.join(_MODES)} (mode=`{mode}`)")
        request = access_pb2.ConfigureAccessRequest(dry_run=dry_run)
        if mode is not None:
            request.mode = _MODES[mode]
        response = await self._call("ConfigureAccess", request, access_pb2.ConfigureAccessResponse)
        _warn(response.warning)
        return AccessStatus(_name_of(_MODES, response.mode), tuple(response.obstacles))

    async def group_acls(self, rule: GroupAclsName | None = None, *, dry_run: bool = False) -> GroupAclStatus:
        """Reads or changes the rule for group ACLs. This requires the `operate` permission.

        Args:
            rule: With "required", a principal may use only the subscriptions and consumer groups that one of its group
                ACLs or grants names, in every protocol. With "optional", that holds only for the principals that have
                a group ACL. None keeps the current rule.
            dry_run: If true, nothing is changed.

        Returns:
            The resulting rule, and who loses access by the change.

        """
        if rule is not None and rule not in get_args(GroupAclsName):
            raise InvalidArgument(f"rule must be optional or required (rule=`{rule}`)")
        request = access_pb2.ConfigureGroupAclsRequest(group_acls=_GROUP_ACLS[rule or "undecided"], dry_run=dry_run)
        response = await self._call("ConfigureGroupAcls", request, access_pb2.ConfigureGroupAclsResponse)
        _warn(response.warning)
        return GroupAclStatus(
            _name_of(_GROUP_ACLS, response.group_acls),
            tuple(map(_loss, response.losses)),
            response.omitted_losses,
            tuple(response.obstacles),
            tuple(response.silent_brokers),
        )


_WARNINGS: ContextVar[list[str] | None] = ContextVar("access_warnings", default=None)


@contextmanager
def collecting_warnings() -> Iterator[list[str]]:
    """Provides a list that receives the warnings of this task's changes, which are otherwise only logged."""
    warnings: list[str] = []
    token = _WARNINGS.set(warnings)
    try:
        yield warnings
    finally:
        _WARNINGS.reset(token)


def _warn(warning: str) -> None:
    if not warning:
        return
    logging.getLogger("magnetar.client.access").warning(warning)
    if (collected := _WARNINGS.get()) is not None and warning not in collected:
        collected.append(warning)


def _action(name: str) -> access_pb2.Action:
    if name not in _ACTIONS:
        raise InvalidArgument(f"an action must be one of {', '.join(get_args(AccessAction))} (action=`{name}`)")
    return _ACTIONS[name]


def _name_of(names: Mapping[str, int], number: int) -> str:
    """Returns the name of an enum value, or its number if the value comes from a newer broker and is unknown."""
    return next((name for name, value in names.items() if value == number), str(number))


def _grant(grant: access_pb2.Grant) -> AccessGrant:
    return AccessGrant(
        grant.principal,
        grant.topics,
        tuple(_name_of(_ACTIONS, action) for action in grant.actions),
        grant.subscriptions,
        grant.granted_by,
        from_microseconds(grant.granted_us),
    )


def _loss(loss: access_pb2.AccessLoss) -> AccessLoss:
    subscriptions = tuple((one.topic, one.name) for one in loss.lost if not one.is_group)
    groups = tuple((one.topic, one.name) for one in loss.lost if one.is_group)
    return AccessLoss(loss.principal, loss.topics, tuple(loss.kept), subscriptions, groups, loss.lost_count)


def check_acl(acl: KafkaAcl) -> None:
    """Raises InvalidArgument if the ACL has an invalid operation, resource or namespace. Brokers check the rest."""
    for key, known in (("operation", ACL_OPERATIONS), ("resource", ACL_RESOURCES)):
        if getattr(acl, key) not in known:
            raise InvalidArgument(f"{key} must be one of {', '.join(known)}")
    checked_namespace(acl.namespace)


def _acl(acl: access_pb2.KafkaAcl) -> KafkaAcl:
    operation, resource = _name_of(ACL_OPERATIONS, acl.operation), _name_of(ACL_RESOURCES, acl.resource_type)
    return KafkaAcl(acl.principal, operation, resource, acl.name, acl.is_prefix, acl.namespace)


def _token_fields(token: access_pb2.Token) -> tuple[str, str, datetime, str, datetime]:
    return (
        token.token_id,
        token.name,
        from_microseconds(token.expires_us),
        token.created_by,
        from_microseconds(token.created_us),
    )
