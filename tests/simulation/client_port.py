"""Connects Kafka and Pulsar clients to the real listeners of a broker over the simulated network."""

import asyncio
from collections.abc import Callable
from typing import Any

from simulation.loop import PROCESS
from simulation.network import Circuit, Network

from magnetar.broker_api.network.listener import PortKind

PORT = 9092


class SimulatedPort:
    """Replaces `ClientPort`. While it serves, it is in `ports` under the name of its host."""

    number = PORT

    def __init__(
        self,
        ports: dict[str, SimulatedPort],
        /,
        _listen: str,
        _tasks: object,
        new_connection: Callable[..., Any],
        *_: Any,
        **__: Any,
    ) -> None:
        self._ports = ports
        self.process = PROCESS.get()
        self.new_connection = new_connection

    def serve(self) -> None:
        self._ports[self.process.name] = self

    async def stop(self) -> None:
        self._ports.pop(self.process.name, None)


class ServerEnd(asyncio.Transport):
    """The broker's end of a connection. Clients send little at a time, so there is no flow control."""

    def __init__(self, network: Network, port: SimulatedPort, reader: asyncio.StreamReader) -> None:
        super().__init__({"peername": (PROCESS.get().name, 1), "sockname": (port.process.name, PORT)})
        self._reader = reader
        self._protocol: Any = None
        self.circuit: Circuit = network.connect(PROCESS.get(), port.process, reader.feed_eof, self._lost)
        self.circuit.to_answerer(self._accept, port)

    def _accept(self, port: SimulatedPort) -> None:
        self._protocol = port.new_connection(PortKind.PLAIN)
        self._protocol.connection_made(self)

    def _lost(self) -> None:
        if self._protocol is not None:
            self._protocol.connection_lost(None)

    def received(self, data: bytes) -> None:
        if self._protocol is not None:
            self._protocol.data_received(data)

    def write(self, data: Any) -> None:
        self.circuit.to_opener(self._reader.feed_data, bytes(data))

    def is_closing(self) -> bool:
        return not self.circuit.answerer_open

    def close(self) -> None:
        if self.circuit.answerer_open:
            self.circuit.hang_up(1)
            asyncio.get_running_loop().call_soon(self._lost)

    abort = close

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading


class ClientEnd:
    """The client's end of a connection. `reader` ends when the connection fails."""

    def __init__(self, network: Network, port: SimulatedPort | None) -> None:
        if port is None or not port.process.alive:
            raise EOFError("the connection was refused")
        self.reader = asyncio.StreamReader()
        self._server = ServerEnd(network, port, self.reader)

    def write(self, data: bytes) -> None:
        self._server.circuit.to_answerer(self._server.received, data)

    def close(self) -> None:
        self._server.circuit.hang_up(0)
