"""The relay, which publishes the committed rows of an outbox and deletes them.

1. It always reads from the start of the table. A position would skip rows, because simultaneous commits can end
   out of the order of their ids. `_trigger.py` explains why the ids order all other commits.
2. It sends each row with the row's idempotency key, and deletes only rows that the cluster has confirmed. After a crash
   between these steps, the broker recognises the repeat.
3. It takes no lock. Every relay sends a key's rows in order, starting at the first that is not deleted, so the first
   copies are stored in order however the sends of several relays interleave. A paused relay stops no other relay.
4. Topics are published independently, so a topic that is blocked by its quota does not stop the others.

The thread that calls `run` talks to the database, and the client's event loop talks to the cluster.
"""

import logging
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future, wait
from contextlib import ExitStack, closing, suppress
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

from magnetar.client import sync
from magnetar.client._tooling.connections import in_loop
from magnetar.client._tooling.consumers import STOP_SIGNALS, calling_on
from magnetar.client.app import SharedClient, shared
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError
from magnetar.integrations.outbox._database import DatabaseFailed, database_of
from magnetar.integrations.outbox._publisher import Outcome, TopicPublisher
from magnetar.integrations.outbox._rows import Row
from magnetar.integrations.outbox._table import Table, key_text

POLL_INTERVAL_S_MAX = 60.0
OUTAGE_PAUSE_S = 1.0
SLOW_TOPIC_S = 0.5
"""How long the relay waits for the topics that it is publishing before it reads the rows of other topics."""
READ_AGE_S_MAX = 30.0
"""Rows that took longer to read are read again, because another relay may have published them during a pause."""
STOP_WAIT_S = 10.0
BUSY_TOPICS_MAX = 256
BUSY_BYTES_MAX = 128 << 20
IDLE_PRODUCERS_MAX = 256
FAILURES_LOGGED_MAX = 10
"""The limit for one attempt. The table has the errors of all rows."""
FAILED_RETRIES_PER_S_MAX = 1_000
"""Retries that fail again would otherwise take the time of valid rows. Retries that succeed have no limit."""

log = logging.getLogger("magnetar.outbox")


class Relay:
    """Publishes the committed rows of an outbox. Any number of relays can run on one database.

    Args:
        database: A URL such as "postgresql://ann@db.example/shop" or "sqlite:///shop.db", a libpq connection string,
            the `Path` of a SQLite file, or a Django connection.
        client: An open blocking client, or a shared client. The default is `shared()`.
        poll_interval: Seconds between reads while the table is empty.

    Attributes:
        published: The number of rows that this relay has published and deleted.
    """

    def __init__(
        self, database: Any, client: sync.Client | SharedClient | None = None, *, poll_interval: float = 0.1
    ) -> None:
        if not 0 < poll_interval <= POLL_INTERVAL_S_MAX:
            raise InvalidArgument(
                f"the poll interval must be above 0 and at most {POLL_INTERVAL_S_MAX:g} seconds "
                f"(poll_interval=`{poll_interval}`)"
            )
        if not isinstance(client, sync.Client | SharedClient | None):
            raise InvalidArgument("a relay needs a blocking client: use shared() or magnetar.client.sync.connect()")
        self.published = 0
        self._database = database_of(database)
        self._table = Table(self._database)
        self._client = shared() if client is None else client
        self._poll_interval_s = poll_interval
        self._is_stopping = False
        self._wake: SimpleQueue[object] = SimpleQueue()
        """Unlike an event, this queue is safe to use in a signal handler."""
        self._publishers: dict[str, TopicPublisher] = {}
        self._busy: dict[str, tuple[Future[Outcome], int]] = {}
        """For each topic whose rows are being published or deleted: their outcome and their size in bytes."""
        self._paused_until: dict[str, float] = {}
        self._problems: dict[str, str] = {}
        self._has_read = False
        self._last_read_s = 0.0
        self._no_retries_until = 0.0

    def run(
        self,
        *,
        wait: bool = True,
        stop_on: Sequence[signal.Signals] = STOP_SIGNALS,
        http_port: int | None = None,
        http_host: str = "127.0.0.1",
    ) -> int:
        """Publishes rows until a stop signal arrives or `stop` is called. Outages are logged, and do not end the call.

        Args:
            wait: If false, the call returns once only failed and held rows are left, and raises during an outage.
            stop_on: The stop signals. Without `wait` there are none, so that an interrupted call does not succeed.
            http_port: If set, `/metrics` is served on this port. This needs the extra `outbox`.
            http_host: The address on which that port listens.

        Returns:
            The number of rows that this call has published.

        Raises:
            DatabaseFailed: The table is missing, needs an upgrade or cannot be read at the start.
            InvalidArgument: The port cannot be opened.
        """
        before = self.published
        with ExitStack() as stack:
            stack.enter_context(closing(self._database))
            stack.enter_context(calling_on(stop_on if wait else (), self.stop))
            client = self._client
            if isinstance(client, SharedClient):
                client = stack.enter_context(client.connection())
            if http_port is not None:
                from magnetar.integrations.outbox._metrics import serving_metrics

                stack.enter_context(serving_metrics(self._database, lambda: self.published, http_host, http_port))
            stack.callback(self._finish, client)
            while not self._is_stopping and self._step_through_outages(client, waits=wait):
                pass
        return self.published - before

    def stop(self) -> None:
        """Makes `run` return. Can be called from any thread."""
        self._is_stopping = True
        self._wake.put(None)

    def _step_through_outages(self, client: sync.Client, *, waits: bool) -> bool:
        try:
            continues = self._step(client, waits=waits)
        except DatabaseFailed as error:
            if not waits or not (error.is_outage or self._has_read):
                raise
            self._report("the database", error)
            self._sleep(OUTAGE_PAUSE_S, lambda: False)
            return True
        self._report("the database", None)
        return continues

    def _step(self, client: sync.Client, *, waits: bool) -> bool:
        """Records the outcomes of earlier rows, and starts publishing the next rows. Returns whether to continue."""
        if (outage := self._record_outcomes()) is not None and (not waits or isinstance(outage, ClientClosed)):
            raise outage
        if not waits:
            self._no_retries_until = 0.0  # The call must not return while a row is due.
        began = monotonic()
        by_topic = self._read(began)
        if (read_s := monotonic() - began) > READ_AGE_S_MAX:
            by_topic = self._read(monotonic())
        # A single slow read has probably waited for a lock or a pooler, and says nothing about the cost of the next.
        cost_s, self._last_read_s = min(read_s, self._last_read_s), read_s
        started = [self._start(client, topic, rows) for topic, rows in by_topic.items()]
        if started:
            self._sleep(SLOW_TOPIC_S, lambda: all(one.done() for one in started))
        elif waits or self._busy:
            # A read that skips a large backlog is slow, and must not occupy the database all the time.
            pause_s = max(self._poll_interval_s, min(4 * cost_s, POLL_INTERVAL_S_MAX))
            self._sleep(pause_s, lambda: any(one.done() for one, _ in self._busy.values()))
        return waits or bool(self._busy)

    def _read(self, now: float) -> dict[str, list[Row]]:
        """Returns the next rows of the topics that are neither busy nor paused, in the order of their ids."""
        self._paused_until = {topic: until for topic, until in self._paused_until.items() if until > now}
        if sum(size for _, size in self._busy.values()) >= BUSY_BYTES_MAX:
            return {}
        if not self._has_read:
            self._table.check_trigger()
        skipped = {*self._busy, *self._paused_until}
        rows = {row.id: row for row in self._table.waiting(skipped)}
        if now >= self._no_retries_until:
            rows |= {row.id: row for row in self._table.due_for_retry(skipped)}
        self._has_read = True
        by_topic: dict[str, list[Row]] = {}
        for _, row in sorted(rows.items()):
            if row.message.topic in by_topic or len(by_topic) + len(self._busy) < BUSY_TOPICS_MAX:
                by_topic.setdefault(row.message.topic, []).append(row)
        return by_topic

    def _start(self, client: sync.Client, topic: str, rows: list[Row]) -> Future[Outcome]:
        publisher = self._publishers.pop(topic, None) or TopicPublisher(topic)
        self._publishers[topic] = publisher  # The dict is in the order of last use.
        future = in_loop(client, partial(publisher.publish, rows=rows))
        self._busy[topic] = future, sum(len(row.message.payload) for row in rows)
        future.add_done_callback(self._wake.put)
        if len(self._publishers) - len(self._busy) > IDLE_PRODUCERS_MAX:
            idle = next(one for one in self._publishers if one not in self._busy)
            _close(client, self._publishers.pop(idle))
        return future

    def _record_outcomes(self) -> MagnetarError | None:
        """Deletes confirmed rows and marks failed ones. Returns the error of a topic that has an outage, if any.

        An outcome is kept until the database has accepted it. Otherwise a database outage that outlasts the idempotency
        window would cause duplicates.
        """
        outage = None
        for topic, (future, _) in list(self._busy.items()):
            if not future.done():
                continue
            if future.cancelled():
                raise ClientClosed("the relay's client was closed: stop the relay first")
            outcome = future.result()
            if outcome.confirmed:
                self._table.delete(outcome.confirmed)
                self.published += len(outcome.confirmed)
                outcome.confirmed = []
            self._table.set_aside(outcome.set_aside)
            self._table.mark_failed(outcome.failed)
            _log_rows("a row is set aside, and will not be published", outcome.set_aside)
            _log_rows("a row cannot be published, and holds back its key", outcome.failed)
            if retries := sum(row.attempts > 0 for row, _ in outcome.failed):
                self._no_retries_until = max(self._no_retries_until, monotonic()) + retries / FAILED_RETRIES_PER_S_MAX
            del self._busy[topic]
            self._report(f"the topic {topic}", outcome.outage)
            if outcome.outage is not None:
                outage, self._paused_until[topic] = outcome.outage, monotonic() + OUTAGE_PAUSE_S
        return outage

    def _finish(self, client: sync.Client) -> None:
        """Waits a little for the rows in flight, so that the next relay does not have to repeat them."""
        try:
            wait([future for future, _ in self._busy.values()], STOP_WAIT_S)
            with suppress(MagnetarError):
                self._record_outcomes()
            for future, _ in self._busy.values():
                future.cancel()
            for publisher in self._publishers.values():
                _close(client, publisher)
        finally:
            self._busy, self._publishers, self._paused_until, self._is_stopping = {}, {}, {}, False

    def _sleep(self, seconds: float, is_over: Callable[[], bool]) -> None:
        deadline = monotonic() + seconds
        with suppress(Empty):
            while not self._wake.empty():
                self._wake.get()
            while not self._is_stopping and not is_over():
                self._wake.get(timeout=max(0.0, deadline - monotonic()))

    def _report(self, subject: str, error: MagnetarError | None) -> None:
        """Logs when an outage begins, changes or ends."""
        if error is None:
            if self._problems.pop(subject, None) is not None:
                log.info("%s is available again", subject)
        elif self._problems.get(subject) != str(error):
            self._problems[subject] = str(error)
            log.warning("waiting for %s: %s", subject, error)


def _log_rows(event: str, failures: Sequence[tuple[Row, MagnetarError]]) -> None:
    for (id, _, row), error in failures[:FAILURES_LOGGED_MAX]:
        log.error("%s (id=`%s` topic=`%s` key=`%s`): %s", event, id, row.topic, key_text(row.message_key), error)


def _close(client: sync.Client, publisher: TopicPublisher) -> None:
    with suppress(ClientClosed, CancelledError):  # A closed client has closed its producers.
        in_loop(client, lambda _: publisher.close()).result()
