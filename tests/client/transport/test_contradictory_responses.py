"""A broker whose answers contradict themselves is refused, in words."""

import asyncio
from typing import Any

import pytest

from magnetar.client._transport.broker_error import PROTOCOL_VIOLATION, BrokerError
from magnetar.client._transport.connection import ProduceStream
from magnetar.v1 import broker_pb2


class SilentRpc:
    def stream(self, address: str, method: str) -> Any:
        return self

    async def write(self, frame: bytes) -> None: ...

    async def read(self) -> None: ...

    async def close(self) -> None: ...


async def test_columns_of_different_lengths_are_a_violation_of_the_protocol() -> None:
    stream = ProduceStream(SilentRpc(), "broker:1", lambda: None)  # type: ignore[arg-type]
    frame = broker_pb2.ProduceResponse(stored=broker_pb2.StoredBatches(handles=[1, 2], first_sequences=[0]))
    with pytest.raises(BrokerError) as refused:
        stream._receive(frame.SerializeToString())
    assert refused.value.reason == PROTOCOL_VIOLATION
    await asyncio.wait([stream.stop()])
