"""One connection from a Pulsar client.

1. The first command must be a Hello. Until it is accepted, frames must be small.
2. Commands are handled in arrival order. The connection is not read while a handler holds it, while too many of its
   commands are in progress, or while the client leaves too many bytes unread.
3. A malformed frame closes the connection, because the bytes after it cannot be interpreted.
4. A silent client is pinged, and disconnected if it stays silent. That frees its producer names and its messages.
   If another client asks for something that it holds exclusively, it is pinged at once, and has less time to answer.
5. A client whose token is about to expire is asked for a new one.
6. If the Hello names another broker, the connection is handed to `relay.py`, and that broker applies these rules.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any, cast

import structlog
from google.protobuf.message import Message

from magnetar.broker_api.network.iteration_budget import IterationBudget
from magnetar.broker_api.network.listener import ClientConnection, address_of, with_certificate
from magnetar.broker_api.network.slow_requests import SlowRequests
from magnetar.node.authorization import Authorizer, Caller, PortKind, Resource, Rule
from magnetar.node.rpc import Context, RpcError
from magnetar.pulsar.network import login
from magnetar.pulsar.network.metrics import PulsarMetrics
from magnetar.pulsar.network.relay import Relay
from magnetar.pulsar.protocol.client import NO_REQUEST, Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal, failure_frame, refusal_of
from magnetar.pulsar.protocol.frames import FRAME_PADDING_BYTES, FrameReader, MalformedFrame, frame, parse_frame
from magnetar.v1 import common_pb2
from magnetar.wire.pulsar import commands_pb2 as pb

HELLO_BYTES_MAX = 64 << 10
LOGIN_S = 10.0
TICK_S = 10.0
"""The interval between checks of a client's silence and of its token."""
SILENT_TICKS_MAX = 6
PROBE_S = 5.0
RENEW_BEFORE_MS = 30_000
STOP_S = 0.5
TASK_BYTES_MAX = 4 << 20
TASK_BYTES = 1 << 10
"""What a command in progress counts toward TASK_BYTES_MAX, in addition to its frame."""
UNREAD_BYTES_MAX = 1 << 20
"""How many bytes may be written after the socket has become full, before commands wait."""
PART_BYTES = 256 << 10
"""The size of each write. A TLS transport does not report a single large write as buffered."""
RECEIVED_BYTES_MAX = 256 << 20
"""The limit on the bytes that all connections have received but not yet handled."""
PIPELINED_PER_ITERATION = 128
REFUSAL_LOG_S = 1.0
"""The minimum interval between two log lines about one connection's refused commands."""

log = structlog.get_logger("magnetar.pulsar")


@dataclass(frozen=True, slots=True)
class Shared:
    """What all connections have in common. `left_ms` returns the remaining lifetime of a caller's token, or 0."""

    handlers: Callable[[PulsarClient], Handlers]
    authorizer: Authorizer
    left_ms: Callable[[Caller], int]
    message_bytes_max: int
    metrics: PulsarMetrics
    relay: Relay
    connections: dict[Connection, None] = field(default_factory=dict)
    received: SlowRequests = field(default_factory=lambda: SlowRequests(RECEIVED_BYTES_MAX))
    iteration: IterationBudget = field(default_factory=lambda: IterationBudget(PIPELINED_PER_ITERATION))


class Connection(ClientConnection):
    """Implements `PulsarClient` and `OpenStream`, with the rules in the module docstring."""

    def __init__(self, shared: Shared, port: PortKind, *, keeps_service_url: bool = False) -> None:
        self.keeps_service_url = keeps_service_url
        self.caller = Caller(port=port, method="Pulsar")
        self.peer = self.local = self.software = ""
        self.is_closed, self.is_writable = False, True
        self.frame_bytes_max = shared.message_bytes_max + FRAME_PADDING_BYTES
        self.on_writable: list[Callable[[], None]] = []
        self.on_permissions_changed: list[Callable[[], None]] = []
        self.on_end: list[Callable[[], None]] = []
        self._shared, self._authorizer = shared, shared.authorizer
        self._loop = asyncio.get_running_loop()
        self._frames = FrameReader(HELLO_BYTES_MAX)
        self._handlers: Handlers = {"hello": lambda hello: self.hold(self._log_in(hello))}
        self._command: tuple[str, Any, int] = "", None, 0
        """The name, body and size of the command that is being handled."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._holds = self._task_bytes = self._silent_ticks = 0
        self._output: list[bytes] = []
        self._output_bytes = self._unread_bytes = 0
        self._is_paused = self._is_yielding = self._answers_challenges = False
        self._logged_s = -inf
        self._lost, self._heard = asyncio.Event(), asyncio.Event()
        self._transport: asyncio.Transport
        self._timer: asyncio.TimerHandle

    # --- called by the transport and the server ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports are not subclasses of Transport
        self.peer, self.local = (address_of(transport.get_extra_info(name)) for name in ("peername", "sockname"))
        self.caller = with_certificate(replace(self.caller, peer=self.peer), transport, self._authorizer)
        self._shared.connections[self] = None
        self._timer = self._loop.call_later(LOGIN_S, self.disconnect, "the client did not log in in time")

    def data_received(self, data: bytes) -> None:
        self._silent_ticks = 0
        self._heard.set()
        if not self.is_closed:
            self._frames.feed(data)
            self._handle_frames()

    def pause_writing(self) -> None:
        self.is_writable = False

    def resume_writing(self) -> None:
        self.is_writable, self._unread_bytes, self._silent_ticks = True, 0, 0
        self._heard.set()
        self._loop.call_soon(self._became_writable)

    def connection_lost(self, error: Exception | None) -> None:
        self.is_closed = True
        self._lost.set()
        self._heard.set()
        self._timer.cancel()
        self._shared.connections.pop(self, None)
        self._shared.received.count_slow(self.disconnect, "", 0)
        self._authorizer.streams.discard(self)
        self._frames, self._handlers = FrameReader(0), {}
        for task in self._tasks:
            task.cancel()
        callbacks, self.on_end = self.on_end, []
        for callback in callbacks:
            callback()

    async def closed(self) -> None:
        await self._lost.wait()

    async def stop(self) -> None:
        """Closes the connection after the frames that were sent, so that the client does not miss its receipts."""
        self._finish()
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * STOP_S):
                await self._lost.wait()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- called by the authorizer ---

    def end(self, why: str) -> None:
        self.disconnect(why)

    def start_over(self, why: str) -> None:
        self.disconnect(why)

    def check_permissions(self) -> None:
        for callback in list(self.on_permissions_changed):
            callback()

    # --- called by handlers ---

    def check(self, rule: Rule, resource: Resource | None) -> None:
        problem = self._authorizer.authorize(self.caller, rule, resource)
        self._authorizer.decided(self.caller, rule, resource, problem)
        if problem is not None:
            raise RpcError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, problem)

    def allows(self, rule: Rule, resource: Resource | None) -> bool:
        return self._authorizer.authorize(self.caller, rule, resource) is None

    def context(self, method: str) -> Context:
        checks, caller = self._authorizer, replace(self.caller, method=method)
        return Context(caller, checks.authorize, decided=checks.decided, administered=checks.administered)

    def send(self, name: str, body: Message, content: bytes = b"") -> None:
        self.write(frame(name, body, content))

    def write(self, frames: bytes) -> None:
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(frames)
        self._output_bytes += len(frames)
        if self._output_bytes >= PART_BYTES:
            self._flush()

    def hold(self, until: Coroutine[Any, Any, None]) -> None:
        self._start(until, holds=True)

    def disconnect(self, why: str) -> None:
        if not self.is_closed:
            self._shared.metrics.disconnects.inc()
            log.info("closed the connection of a Pulsar client", client=self.peer, reason=why)
            self._finish()

    async def probe(self) -> None:
        if not self.is_closed:
            self._heard.clear()
            self.send("ping", pb.Empty())
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_S):
                    await self._heard.wait()
            if not self._heard.is_set() and not self._is_paused:
                self.disconnect("the client does not answer a ping, and another client needs what it holds")
        if self.is_closed:
            await self._lost.wait()

    def report(self, name: str, refusal: Refusal, topic: str = "") -> None:
        self._shared.metrics.refusals(name).inc()
        is_routine = refusal.code in (ErrorCode.NOT_READY, ErrorCode.TOPIC_NOT_FOUND)
        if not is_routine and self._loop.time() - self._logged_s >= REFUSAL_LOG_S:
            self._logged_s = self._loop.time()
            log.warning("refused a Pulsar client", client=self.peer, command=name, topic=topic, reason=refusal.reason)

    # --- writing ---

    def _flush(self) -> None:
        data = memoryview(b"".join(self._output))
        self._output, self._output_bytes = [], 0
        if not self.is_writable:
            self._unread_bytes += len(data)
        for start in range(0, len(data), PART_BYTES):
            if not self.is_closed and not self._transport.is_closing():
                self._transport.write(data[start : start + PART_BYTES])

    def _became_writable(self) -> None:
        self._handle_frames()  # If deliveries came first, they could fill the socket and keep acknowledgements waiting.
        for callback in list(self.on_writable):
            callback()

    def _finish(self) -> None:
        if self.is_closed:
            return
        self._flush()
        self.is_closed, self._frames = True, FrameReader(0)
        self._timer.cancel()
        self._timer = self._loop.call_later(STOP_S, self._transport.abort)
        if not self._transport.is_closing():  # With TLS, asyncio cannot abort after a second close.
            self._transport.close()

    # --- reading ---

    @property
    def _is_busy(self) -> bool:
        return self._is_yielding or self._holds > 0 or self._task_bytes > TASK_BYTES_MAX

    def _handle_frames(self) -> None:
        try:
            self._authorizer.check_current()
            while not (must_wait := self._is_busy or self._unread_bytes > UNREAD_BYTES_MAX):
                if (data := self._frames.next()) is None:
                    break
                self._handle(data)
                if len(self._frames) and not self._shared.iteration.take():
                    self._is_yielding = True
                    self._loop.call_soon(self._continue)
        except (MalformedFrame, RpcError) as error:
            self.disconnect(str(error))
        if self.is_closed:
            return
        # Reading a little ahead shows whether a waiting client has disconnected. While the connection only yields,
        # reading the end of the stream would discard the client's last acknowledgements.
        if (pauses := self._is_yielding or (must_wait and len(self._frames) >= PART_BYTES)) != self._is_paused:
            self._is_paused = pauses
            (self._transport.pause_reading if pauses else self._transport.resume_reading)()
        held_bytes = len(self._frames) + self._task_bytes
        self._shared.received.count_slow(self.disconnect, self.peer.rpartition(":")[0], held_bytes)

    def _continue(self) -> None:
        self._is_yielding = False
        self._handle_frames()

    def _handle(self, data: bytes) -> None:
        name, body, content = parse_frame(data)
        if (handler := self._handlers.get(name)) is None:
            raise MalformedFrame(f"the broker does not expect this command now (command=`{name}`)")
        self._shared.metrics.commands(name).inc()
        self._command = name, body, len(data) + TASK_BYTES
        try:
            if (work := handler((body, content) if name == "send" else body)) is not None:
                self._start(work, holds=False)
        except Exception as error:
            self._failed(name, body, error)
        self._command = "", None, 0

    def _start(self, work: Coroutine[Any, Any, None], *, holds: bool) -> None:
        name, body, size_bytes = self._command
        task = asyncio.create_task(work, name=f"{name} of Pulsar client {self.peer}")
        self._tasks[task] = None
        self._holds += holds
        self._task_bytes += size_bytes
        task.add_done_callback(partial(self._task_done, name, body, size_bytes, holds))

    def _task_done(self, name: str, body: Any, size_bytes: int, holds: bool, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        self._holds -= holds
        self._task_bytes -= size_bytes
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._failed(name, body, error)
        self._handle_frames()

    def _failed(self, name: str, body: Any, error: Exception) -> None:
        if (refusal := refusal_of(error)) is None:
            if not isinstance(error, MalformedFrame):
                log.error("a command of a Pulsar client failed", client=self.peer, command=name, exc_info=error)
            self.disconnect(str(error))
            return
        self.report(name, refusal, getattr(body, "topic", "")[:800])
        if (response := failure_frame(name, body, refusal)) is not None:
            self.write(response)
            if name == "subscribe" and refusal.code is ErrorCode.NOT_READY and self.software.startswith("Pulsar-CPP"):
                # The C++ client considers a refused consumer connected, and tries again only once it is closed.
                self.send("close_consumer", pb.ConsumerRequest(request_id=NO_REQUEST, consumer_id=body.consumer_id))
            return
        if name == "hello" and refusal.code is not ErrorCode.NOT_READY:
            self.send("failed", pb.Failed(request_id=NO_REQUEST, code=refusal.code, reason=refusal.reason))
        self.disconnect(refusal.reason)

    # --- logging in and staying connected ---

    async def _log_in(self, hello: pb.Hello) -> None:
        port = self.caller.port  # Logging in makes a client on loopback look like one that uses TLS.
        self.caller = await login.log_in(self._authorizer, self.caller, hello)
        if self.is_closed:
            return
        if not self._shared.relay.is_for_this_broker(hello, may_relay=self.keeps_service_url):
            self._relay_to(await self._shared.relay.connect(replace(self.caller, port=port), hello))
            return
        self.keeps_service_url |= hello.HasField("relayed_to")
        self.software, self._answers_challenges = hello.client_version[:100], hello.abilities.answers_challenges
        self._authorizer.streams.add(self)
        self._frames.frame_bytes_max = max(self.frame_bytes_max, HELLO_BYTES_MAX)
        self._handlers = {
            "ping": lambda _: self.send("pong", pb.Empty()),
            "pong": lambda _: None,
            "challenge_answer": lambda answer: self.hold(self._renew(answer)),
            **self._shared.handlers(self),
        }
        self._timer.cancel()
        self._timer = self._loop.call_later(TICK_S, self._tick)
        self.send("welcome", login.welcome(hello, self._shared.message_bytes_max))

    def _relay_to(self, owner: asyncio.Transport) -> None:
        if self.is_closed or self._transport.is_closing():
            owner.abort()
            return
        self._timer.cancel()
        if self._is_paused:
            self._is_paused = False
            self._transport.resume_reading()
        self._shared.relay.join(self._transport, owner, partial(self.connection_lost, None))
        owner.write(self._frames.take_all())

    async def _renew(self, answer: pb.Reauthentication) -> None:
        self.caller = await login.renew(self._authorizer, self.caller, answer)
        self.check_permissions()  # The new token may name other groups.

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)
        if self._silent_ticks >= SILENT_TICKS_MAX:
            self.disconnect("the client does not answer pings")
        elif self._silent_ticks or self._is_busy:  # A busy broker does not see the client's own pings.
            self.send("ping", pb.Empty())
        self._silent_ticks += not self._is_busy
        can_renew = self._answers_challenges and not self.caller.is_certified
        if can_renew and 0 < self._shared.left_ms(self.caller) <= RENEW_BEFORE_MS:
            self.send("challenge", login.CHALLENGE)
