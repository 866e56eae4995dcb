"""Sends admin requests, which any broker can handle."""

from collections.abc import Callable
from typing import TypeVar

from google.protobuf.message import Message as ProtobufMessage

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ADMIN_SERVICE

ResponseT = TypeVar("ResponseT", bound=ProtobufMessage)

SCANS = frozenset(
    {
        "ClusterHealth", "DescribeBroker", "DescribeUsage", "ListBookies", "ListBrokers", "ListLedgers",
        "CheckPorts", "DescribeTopic", "PlanRebalance", "SearchSubscriptions",
    }
)  # fmt: skip
"""The methods that read the records of all topics, or that wait for other servers. They can take seconds, and sending
them to a further broker after each second would make all brokers do the same work.
"""


class AdminCalls:
    """Base class of the `client.admin` APIs."""

    _service = ADMIN_SERVICE

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime) -> None:
        self._brokers = brokers
        self._lifetime = lifetime

    async def _call(
        self, method: str, request: ProtobufMessage, response: type[ResponseT], *, several: bool = False
    ) -> ResponseT:
        self._lifetime.check()
        check = ADMIN_SERVICE + "ClusterLevel" if method in SCANS else ""
        encoded = await self._brokers().call(
            self._service + method, request.SerializeToString(), several=several, check=check
        )
        parsed = response()
        parsed.ParseFromString(encoded)
        return parsed

    async def _ask(self, method: str, request: ProtobufMessage, response: type[ResponseT]) -> ResponseT:
        """Sends a request without side effects. If a broker does not respond, another is tried in parallel."""
        return await self._call(method, request, response, several=True)
