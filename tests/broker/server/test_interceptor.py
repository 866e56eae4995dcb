"""What every call of a broker has in common."""

from typing import Any

import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.server.interceptor import CallGuard
from magnetar.shard.metrics import BrokerMetrics


@pytest.mark.parametrize(
    ("error", "defects"), [(KeyError("x"), 1), (grpc.aio.UsageError("the client has ended the call"), 0)]
)
async def test_a_defect_in_a_call_raises_the_counter_of_its_alert(error: Exception, defects: int) -> None:
    registry = CollectorRegistry()
    nothing: Any = None
    guard = CallGuard(lambda: True, nothing, BrokerMetrics(registry), nothing)

    async def fail(*_: Any) -> Any:
        raise error

    for call in (guard.unary(fail)(b"", nothing), guard.stream("produce", fail)(nothing)):
        with pytest.raises(type(error)):
            await call
    assert registry.get_sample_value("magnetar_broker_refusals_total", {"reason": "internal"}) == 2 * defects
