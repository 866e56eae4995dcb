"""Declares the streams of the native protocol, and runs a session for each of them."""

from magnetar.broker_api.api import BrokerApi
from magnetar.metadata.model.levels import DELIVERY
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
        self._without_delays: set[ServerStream] = set()
        """Consumer streams whose handshake told the client that brokers do not store delays."""

    @rpc("Produce", needs=Rule.PRODUCE, changes=Changes.ROUTINE)
    async def _produce(self, stream: ServerStream) -> None:
        await ProduceSession(stream, self._broker).run()

    @rpc("Consume", needs=Rule.CONSUME, changes=Changes.ROUTINE)
    async def _consume(self, stream: ServerStream) -> None:
        if DELIVERY not in self._broker.features:
            self._without_delays.add(stream)
        try:
            await ConsumeSession(stream, self._broker, self._slicer).run()
        finally:
            self._without_delays.discard(stream)

    def level_raised(self) -> None:
        """Makes consumers reconnect, because clients learn what the feature level allows only in the handshake."""
        if DELIVERY in self._broker.features:
            for stream in list(self._without_delays):
                stream.start_over("the cluster's feature level was raised: connect again")
