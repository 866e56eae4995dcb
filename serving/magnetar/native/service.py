"""Declares the streams of the native protocol, and runs a session for each of them."""

from magnetar.broker_api.api import BrokerApi
from magnetar.native.consume import ConsumeSession
from magnetar.native.parts import BatchSlicer
from magnetar.native.produce import ProduceSession
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import ServerStream


class NativeStreams:
    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._slicer = BatchSlicer()

    @rpc("Produce", needs=Rule.PRODUCE, changes=Changes.ROUTINE)
    async def _produce(self, stream: ServerStream) -> None:
        await ProduceSession(stream, self._broker).run()

    @rpc("Consume", needs=Rule.CONSUME, changes=Changes.ROUTINE)
    async def _consume(self, stream: ServerStream) -> None:
        await ConsumeSession(stream, self._broker, self._slicer).run()
