"""The log of a server process. Logging never blocks, even if the program that reads stderr has stalled.

A thread writes the lines from a bounded queue. While the queue is full, new lines are dropped and counted. A warning or
error that repeats is written at most REPEATS_MAX times in REPEAT_WINDOW_S, followed by the number of omitted lines.
"""

import atexit
import logging
import os
import select
import sys
import threading
from collections import Counter, deque
from contextlib import suppress
from typing import Any

import structlog
import structlog.tracebacks
from structlog.typing import EventDict

from magnetar.rpc.library_logs import log_libraries

QUEUED_BYTES_MAX = 4 << 20
FLUSH_S = 1.0
"""How long an exiting process waits for its last lines to be written."""
REPEATS_MAX = 20
REPEAT_WINDOW_S = 10.0
EVENTS_MAX = 1_000
"""The maximum number of distinct events that are counted in one window. Further events are always written."""
UNLIMITED_EVENTS = frozenset({"access"})
"""Events that are never omitted.

The audit log must record every change, and has its own limit on repeated rejections.
"""

log = structlog.get_logger("magnetar.logs")

_TRACEBACKS = structlog.processors.ExceptionRenderer(
    structlog.tracebacks.ExceptionDictTransformer(show_locals=False)  # Locals may contain users' data.
)


class LineWriter:
    """Writes lines to a file descriptor from its own thread. It also serves as structlog's logger.

    Attributes:
        dropped: The number of lines that were dropped because the queue was full.
    """

    def __init__(self, descriptor: int, queued_bytes_max: int = QUEUED_BYTES_MAX) -> None:
        self.dropped = 0
        self._descriptor = descriptor
        self._queued_bytes_max = queued_bytes_max
        self._lines: deque[bytes] = deque()
        self._queued_bytes = 0
        self._reported = 0
        """The value of `dropped` when the last notice about dropped lines was logged."""
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None

    def msg(self, line: str) -> None:
        """Queues a line, or drops it if the queue is full."""
        data = f"{line}\n".encode(errors="backslashreplace")
        with self._changed:
            if self._queued_bytes >= self._queued_bytes_max:
                self.dropped += 1
                return
            self._lines.append(data)
            self._queued_bytes += len(data)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="log", daemon=True)
                self._thread.start()
            self._changed.notify_all()

    debug = info = warning = error = critical = exception = msg

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Waits until the queued lines are written, and returns False if that takes longer than `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._lines, timeout_s)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                data = self._lines[0]
            with suppress(OSError):  # The reader has exited or the disk is full, and the server must continue.
                self._write(data)
            with self._changed:
                self._queued_bytes -= len(self._lines.popleft())
                if not self._lines and self.dropped > self._reported:
                    missed, self._reported = self.dropped - self._reported, self.dropped
                    log.warning("log lines were dropped because stderr was not read", lines=missed)
                self._changed.notify_all()

    def _write(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:
                select.select([], [self._descriptor], [])


STDERR = LineWriter(2)


class RepeatLimit:
    """A structlog processor that omits a warning or error once it has been logged REPEATS_MAX times in a window.

    The lines of a library's logger are counted together, because their text contains varying details.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._counts = Counter[str]()

    def __call__(self, _logger: Any, level: str, entry: EventDict) -> EventDict:
        event = str(entry.get("logger") or entry.get("event"))
        if level in ("debug", "info") or event in UNLIMITED_EVENTS or "repeated" in entry:
            return entry
        with self._lock:
            if not self._counts:
                timer = threading.Timer(REPEAT_WINDOW_S, self.end_window)
                timer.daemon = True
                timer.start()
            if event in self._counts or len(self._counts) < EVENTS_MAX:
                self._counts[event] += 1
            if self._counts[event] > REPEATS_MAX:
                raise structlog.DropEvent
        return entry

    def end_window(self) -> None:
        """Logs how many lines were omitted, and starts counting again."""
        with self._lock:
            counts, self._counts = self._counts, Counter()
        for event, count in counts.items():
            if count > REPEATS_MAX:
                log.warning("repeated log lines were omitted", repeated=event, lines=count - REPEATS_MAX)


class LibraryHandler(logging.Handler):
    """Writes the records of the standard `logging` module to the server's log, with the name of their logger."""

    def handle(self, record: logging.LogRecord) -> bool:
        """Writes a record without taking the handler's lock.

        The garbage collector reports abandoned tasks in any thread, including one that holds the lock of the queue.
        While Python is finalized, the threads that write and count lines can no longer run.
        """
        if sys.is_finalizing() or not self.filter(record):
            return False
        try:
            event, _, details = record.getMessage().strip().partition("\n")
            fields = {"logger": record.name, "details": details, "exc_info": record.exc_info}
            level = min(max(record.levelno // 10 * 10, logging.DEBUG), logging.CRITICAL)  # structlog knows no others.
            log.log(level, event, **{name: value for name, value in fields.items() if value})
        except Exception:
            self.handleError(record)
        return True


def configure_server_logging() -> None:
    """Configures the log at the level in MAGNETAR_LOG, and includes the warnings and errors of libraries in it."""
    configure_logging(os.environ.get("MAGNETAR_LOG", "warning"))
    log_libraries(LibraryHandler())


def configure_logging(level: str = "info") -> None:
    """Sends logs to stderr, as text on a terminal and otherwise as one JSON object per line."""
    on_terminal = sys.stderr.isatty()
    renderer = (
        structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
        if on_terminal
        else structlog.processors.JSONRenderer()
    )
    structlog.configure(
        processors=[
            RepeatLimit(),
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *([] if on_terminal else [_TRACEBACKS]),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=lambda *_: STDERR,
        cache_logger_on_first_use=True,
    )
    atexit.register(STDERR.flush)
