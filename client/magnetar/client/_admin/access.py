"""Who may do what, as `client.admin.access`: grants, tokens, and whether brokers enforce them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Literal, TypeAlias, get_args

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ACCESS_SERVICE
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import from_microseconds, to_microseconds
from magnetar.v1 import access_pb2

AccessAction: TypeAlias = Literal["produce", "consume", "admin", "view", "operate"]
AccessModeName: TypeAlias = Literal["off", "observe", "enforce"]

PAGE_SIZE = 1000

_ACTIONS: Mapping[str, access_pb2.Action] = {
    "produce": access_pb2.ACTION_PRODUCE,
    "consume": access_pb2.ACTION_CONSUME,
    "admin": access_pb2.ACTION_ADMIN,
    "view": access_pb2.ACTION_VIEW,
    "operate": access_pb2.ACTION_OPERATE,
}
_MODES: Mapping[str, access_pb2.AccessMode] = {
    "off": access_pb2.ACCESS_MODE_OFF,
    "observe": access_pb2.ACCESS_MODE_OBSERVE,
    "enforce": access_pb2.ACCESS_MODE_ENFORCE,
}


@dataclass(frozen=True, slots=True)
class AccessGrant:
    """What a principal may do with some topics.

    principal       "token:NAME", "user:SUBJECT" or "anonymous"
    topics          "tenant/namespace/topic"; each part may end in `*`
    actions         produce; consume; admin, which includes both and changes topics; for the cluster, view, and
                    operate, which includes it
    subscriptions   for which ones `consume` counts; may end in `*`
    """

    principal: str
    topics: str
    actions: tuple[str, ...]
    subscriptions: str
    granted_by: str
    granted: datetime


@dataclass(frozen=True, slots=True)
class AccessDecision:
    """Whether grants allow something, and one that does."""

    allowed: bool
    grant: AccessGrant | None


@dataclass(frozen=True, slots=True)
class AccessStatus:
    """The mode: "off", "observe" or "enforce". obstacles: why "enforce" is not possible yet, each with its remedy."""

    mode: str
    obstacles: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AccessIdentity:
    """Who a client is for the cluster.

    principal   "token:NAME", "user:SUBJECT", "operator:NAME", or "anonymous" without a token
    mode        that of the cluster: unless it is "enforce", every client may do everything
    expires     when its token ends; None: it has none that does
    """

    principal: str
    mode: str
    grants: tuple[AccessGrant, ...]
    expires: datetime | None


@dataclass(frozen=True, slots=True)
class AccessToken:
    """A token that the cluster accepts. Its principal is "token:NAME", and several may have one name."""

    id: str
    name: str
    expires: datetime
    created_by: str
    created: datetime


@dataclass(frozen=True, slots=True)
class NewToken(AccessToken):
    """A token with its secret, which the cluster does not keep: it cannot be shown again."""

    secret: str = field(repr=False)


class AccessTokens(AdminCalls):
    """Tokens for programs and people, as `client.admin.access.tokens`. These calls need the right to operate."""

    _service = ACCESS_SERVICE

    async def create(self, name: str, *, expires: timedelta | datetime, dry_run: bool = False) -> NewToken:
        """Create a token for `token:NAME`. The result has its `secret`, which `connect(token=)` takes.

        expires   after this period, or at this time
        """
        end = datetime.now(UTC) + expires if isinstance(expires, timedelta) else expires
        request = access_pb2.CreateTokenRequest(
            name=checked_name("token", name), expires_us=to_microseconds(end), dry_run=dry_run
        )
        response = await self._call("CreateToken", request, access_pb2.CreateTokenResponse)
        return NewToken(*_token_fields(response.token), response.secret)

    async def list(self) -> list[AccessToken]:
        """All tokens, without their secrets."""
        response = await self._ask("ListTokens", access_pb2.ListTokensRequest(), access_pb2.ListTokensResponse)
        return [AccessToken(*_token_fields(token)) for token in response.tokens]

    async def revoke(self, id: str, *, dry_run: bool = False) -> AccessToken:
        """End a token: within a second no broker accepts it, and its streams end. Raises OrderRefused."""
        request = access_pb2.RevokeTokenRequest(token_id=id, dry_run=dry_run)
        response = await self._call("RevokeToken", request, access_pb2.RevokeTokenResponse)
        return AccessToken(*_token_fields(response.token))


class AccessControl(AdminCalls):
    """Grants, and whether brokers enforce them. Who may `admin` some topics may grant rights on them."""

    _service = ACCESS_SERVICE

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime) -> None:
        super().__init__(brokers, lifetime)
        self.tokens = AccessTokens(brokers, lifetime)

    async def grant(
        self,
        principal: str,
        topics: str,
        actions: AccessAction | Iterable[AccessAction],
        *,
        subscriptions: str = "*",
        dry_run: bool = False,
    ) -> list[AccessGrant]:
        """Allow a principal some actions on topics. Returns all that it has then. See AccessGrant."""
        return await self._change(principal, topics, actions, subscriptions, dry_run=dry_run)

    async def revoke(
        self,
        principal: str,
        topics: str | None = None,
        actions: AccessAction | Iterable[AccessAction] = (),
        *,
        subscriptions: str | None = None,
        dry_run: bool = False,
    ) -> list[AccessGrant]:
        """Take grants back, of those that name exactly these topics and subscriptions. Returns what is left.

        topics, subscriptions   None: any
        actions                 empty: all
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
    ) -> list[AccessGrant]:
        named = [actions] if isinstance(actions, str) else actions
        grant = access_pb2.Grant(
            principal=principal, topics=topics, actions=map(_action, named), subscriptions=subscriptions
        )
        request = access_pb2.ChangeGrantRequest(grant=grant, revoke=revoke, dry_run=dry_run)
        response = await self._call("ChangeGrant", request, access_pb2.ChangeGrantResponse)
        return [_grant(one) for one in response.grants]

    async def list(
        self, principal: str | None = None, topic: str | None = None, by: str | None = None
    ) -> list[AccessGrant]:
        """Grants on topics that the caller administers: those of a principal, for a topic, or given `by` another."""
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
        self, principal: str, action: AccessAction, topic: str | None = None, *, subscription: str | None = None
    ) -> AccessDecision:
        """Whether grants allow a principal to do this, in every mode. Without a topic: with any topic."""
        request = access_pb2.CheckAccessRequest(
            principal=principal,
            action=_action(action),
            topic="" if topic is None else full_topic(topic),
            subscription=subscription or "",
        )
        response = await self._ask("CheckAccess", request, access_pb2.CheckAccessResponse)
        return AccessDecision(response.allowed, _grant(response.grant) if response.HasField("grant") else None)

    async def whoami(self) -> AccessIdentity:
        """Who this client is, and what it was granted. Needs no right. Raises NotAuthenticated for a token that is not
        valid, if the cluster enforces access."""
        response = await self._ask("WhoAmI", access_pb2.WhoAmIRequest(), access_pb2.WhoAmIResponse)
        return AccessIdentity(
            response.principal,
            _name_of(_MODES, response.mode),
            tuple(map(_grant, response.grants)),
            from_microseconds(response.expires_us) if response.expires_us else None,
        )

    async def mode(self, mode: AccessModeName | None = None, *, dry_run: bool = False) -> AccessStatus:
        """Whether brokers refuse what no grant allows ("enforce"), only log it ("observe"), or do neither ("off").

        With an argument it is changed first. Raises OrderRefused if servers are not ready for it.
        """
        if mode is not None and mode not in _MODES:
            raise InvalidArgument(f"a mode is one of {', '.join(_MODES)}: mode=`{mode}`")
        request = access_pb2.ConfigureAccessRequest(dry_run=dry_run)
        if mode is not None:
            request.mode = _MODES[mode]
        response = await self._call("ConfigureAccess", request, access_pb2.ConfigureAccessResponse)
        return AccessStatus(_name_of(_MODES, response.mode), tuple(response.obstacles))


def _action(name: str) -> access_pb2.Action:
    if name not in _ACTIONS:
        raise InvalidArgument(f"an action is one of {', '.join(get_args(AccessAction))}: action=`{name}`")
    return _ACTIONS[name]


def _name_of(names: Mapping[str, int], number: int) -> str:
    """A newer broker may know more than this client."""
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


def _token_fields(token: access_pb2.Token) -> tuple[str, str, datetime, str, datetime]:
    return (
        token.token_id,
        token.name,
        from_microseconds(token.expires_us),
        token.created_by,
        from_microseconds(token.created_us),
    )
