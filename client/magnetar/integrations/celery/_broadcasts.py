"""Messages that every consumer receives: commands, their replies, events, and the tasks of a `Broadcast` queue.

Each exchange has one topic, which consumers read without a subscription. A consumer that dies leaves nothing behind.
"""

import threading
from collections import deque
from collections.abc import Callable
from time import monotonic, sleep
from typing import Any

from magnetar.integrations.celery._errors import GatewayUnavailable, Refused
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._retries import Retries
from magnetar.integrations.celery._settings import Settings

TTL_S = 300
"""As long as Celery keeps commands by default."""

BUFFERED_MAX = 1000
EVENTS_MAX = 10_000
EVENTS_BYTES_MAX = 4 << 20
EVENTS_LINGER_S = 0.05
EVENTS_TIMEOUT_S = 5.0
STEADY_S = 2.0
"""A stream that has lasted this long had been opened, even if it brought no message."""

OnMessage = Callable[[str, Any], None]


def end_of(gateways: Gateways, topic: str) -> str:
    """Returns the position after the topic's last message."""
    return str(gateways.get(gateways.path(topic, "messages", start="latest", max_messages=1))["position"])


class Follower:
    """A thread that reads a topic from a position on, and continues at any gateway after a failure.

    Args:
        on_message: Called in the thread with the position after each message, and the message.
    """

    def __init__(self, settings: Settings, topic: str, position: str, on_message: OnMessage) -> None:
        self._gateways = Gateways(settings)
        self._stopped = threading.Event()
        threading.Thread(
            target=self._run, args=(topic, position, on_message), name=f"follow {topic}", daemon=True
        ).start()

    @property
    def is_stopped(self) -> bool:
        return self._stopped.is_set()

    def stop(self) -> None:
        self._stopped.set()
        self._gateways.interrupt()

    def _run(self, topic: str, position: str, on_message: OnMessage) -> None:
        retries, is_deleted = Retries(f"follow {topic}"), False
        while not self.is_stopped:
            began_s = monotonic()
            try:
                if is_deleted:
                    self._gateways.post(self._gateways.path(topic, "create"))
                    position, is_deleted = "earliest", False
                for after, message in self._gateways.follow(topic, position):
                    on_message(after, message)
                    position = after
            except (GatewayUnavailable, Refused, ValueError) as error:
                is_deleted |= isinstance(error, Refused) and error.status in (400, 404)
                if monotonic() >= began_s + STEADY_S:
                    retries.succeeded()
                if not self.is_stopped:
                    self._stopped.wait(retries.failed(error))
        self._gateways.close()


class Listener:
    """Buffers the messages of an exchange for one consumer. While the buffer is full, it reads no further.

    Args:
        select: Returns what to buffer for a message, or None to skip it.
    """

    def __init__(
        self, settings: Settings, topic: str, position: str, select: Callable[[str, Any], Any], wake: Callable[[], None]
    ) -> None:
        self.buffer: deque[Any] = deque()
        self._select = select
        self._wake = wake
        self.follower = Follower(settings, topic, position, self._add)

    def _add(self, position: str, message: Any) -> None:
        if (selected := self._select(position, message)) is not None:
            while len(self.buffer) >= BUFFERED_MAX and not self.follower.is_stopped:
                sleep(EVENTS_LINGER_S)
            self.buffer.append(selected)
            self._wake()


class EventSender:
    """Sends the events of one exchange in the background, and drops them during an outage.

    A worker sends events from its event loop, which must wait neither for a disk nor for a gateway that hangs. The
    thread runs only while there are events, and Python waits for it before it exits.
    """

    def __init__(self, gateways: Gateways, topic: str) -> None:
        self._gateways = gateways
        self._topic = topic
        self._lines: deque[bytes] = deque(maxlen=EVENTS_MAX)
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._retries = Retries("send events")

    def send(self, line: bytes) -> None:
        with self._lock:
            self._lines.append(line)
            if self._thread is None or not self._thread.is_alive():  # A fork leaves the thread behind.
                self._thread = threading.Thread(target=self._run, name="magnetar events", daemon=False)
                self._thread.start()

    def _run(self) -> None:
        while lines := self._next_batch():
            try:
                if not self._retries.has_succeeded:
                    self._gateways.create(self._topic, ttl=TTL_S)
                self._gateways.publish(self._topic, lines, EVENTS_TIMEOUT_S)
                self._retries.succeeded()
            except (GatewayUnavailable, Refused, ValueError) as error:
                self._retries.failed(error)
                with self._lock:
                    self._lines.clear()

    def _next_batch(self) -> list[bytes]:
        sleep(EVENTS_LINGER_S)
        lines, size_bytes = list[bytes](), 0
        with self._lock:
            while self._lines and (not lines or size_bytes + len(self._lines[0]) < EVENTS_BYTES_MAX):
                lines.append(self._lines.popleft())
                size_bytes += len(lines[-1])
            if not lines:
                self._thread = None
        return lines
