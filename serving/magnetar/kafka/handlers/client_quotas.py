"""Handles the requests that list and change client quotas, which are a view of the byte rate limits of principals.

Every change goes through the native `ConfigureLimits` handler with the client's identity.
"""

from functools import partial

from magnetar.broker_api.api import BrokerApi
from magnetar.kafka.handlers.native_admin import NativeCalls
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.principals import principal_of, user_of
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.limits import EACH, PRINCIPAL
from magnetar.node.rpc import Context, invalid_argument
from magnetar.v1 import limits_pb2

LIMITS = {"producer_byte_rate": "publish_bytes", "consumer_byte_rate": "delivery_bytes"}
UNLIMITED = float(1 << 63)
"""Kafka's value for no quota. It stands for a limit of 0, which overrides an inherited limit."""

USER = "user"
ENTITY_TYPES = (USER, "client-id", "ip")
MATCH_EXACT, MATCH_DEFAULT, MATCH_ANY = range(3)


class QuotaRequests:
    """The handlers for DescribeClientQuotas and AlterClientQuotas."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker

    def handlers(self) -> Handlers:
        return {ApiKey.DESCRIBE_CLIENT_QUOTAS: self._describe_quotas, ApiKey.ALTER_CLIENT_QUOTAS: self._alter_quotas}

    async def _describe_quotas(self, request: KafkaRequest) -> Response:
        return await NativeCalls(request, self._broker.authorizer).outcome(partial(self._describe, request.body))

    async def _describe(self, asked: Message, _context: Context) -> Message:
        components = asked["components"]
        _check_filter(components)
        entries = []
        async for scope, policy in in_slices(sorted((await self._broker.topics.limits.all()).items())):
            values = [
                {"key": key, "value": policy[name] or UNLIMITED} for key, name in LIMITS.items() if name in policy
            ]
            user = None if scope.name == EACH else user_of(scope.name)
            is_selected = all(_matches(one, user) for one in components) if components else not asked["strict"]
            if scope.kind == PRINCIPAL and values and is_selected:
                entries.append({"entity": [{"entity_type": USER, "entity_name": user}], "values": values})
        return {"entries": entries}

    async def _alter_quotas(self, request: KafkaRequest) -> Response:
        calls = NativeCalls(request, self._broker.authorizer)
        return {
            "entries": [
                {"entity": entry["entity"]} | await calls.outcome(partial(self._alter, request, entry))
                async for entry in in_slices(request.body["entries"])
            ]
        }

    async def _alter(self, request: KafkaRequest, entry: Message, context: Context) -> None:
        change = _limit_change(entry)
        change.dry_run = request.body["validate_only"]
        with request.context.auditing(entry, only_if=lambda: not change.dry_run):
            await self._broker.admin.configure_limits(change, context)


def _check_filter(components: list[Message]) -> None:
    """Raises RpcError(INVALID_ARGUMENT) for a filter that Kafka rejects too."""
    types = [component["entity_type"] for component in components]
    if len(set(types)) < len(types) or not set(types) <= set(ENTITY_TYPES):
        raise invalid_argument(f"the filter is invalid: use each of {', '.join(ENTITY_TYPES)} at most once")
    if any(component["match_type"] not in (MATCH_EXACT, MATCH_DEFAULT, MATCH_ANY) for component in components):
        raise invalid_argument("the filter has an unknown match type: match a name, the default entity or any entity")


def _matches(component: Message, user: str | None) -> bool:
    """Returns whether a component of a filter selects the user. None is the default user."""
    wanted = None if component["match_type"] == MATCH_DEFAULT else component["match"]
    return component["entity_type"] == USER and (component["match_type"] == MATCH_ANY or wanted == user)


def _limit_change(entry: Message) -> limits_pb2.ConfigureLimitsRequest:
    """Converts the changes of one entity to a native request. Raises InvalidName or RpcError(INVALID_ARGUMENT)."""
    if [part["entity_type"] for part in entry["entity"]] != [USER]:
        raise invalid_argument("only users have quotas, and client ids and IP addresses do not: name only a user")
    user = entry["entity"][0]["entity_name"]
    change = limits_pb2.ConfigureLimitsRequest(principal=EACH if user is None else principal_of(user))
    keys = [operation["key"] for operation in entry["ops"]]
    if len(set(keys)) < len(keys) or not set(keys) <= LIMITS.keys():
        raise invalid_argument(f"a quota is unsupported or repeated: set {' and '.join(LIMITS)} at most once each")
    for operation in entry["ops"]:
        name, value = LIMITS[operation["key"]], operation["value"]
        if operation["remove"]:
            change.unset.append(name)
        elif 1 <= value <= UNLIMITED and value.is_integer():
            setattr(change.limits, name, 0 if value == UNLIMITED else int(value))
        else:
            raise invalid_argument(f"the quota is invalid: use a positive whole number ({operation['key']}=`{value}`)")
    return change
