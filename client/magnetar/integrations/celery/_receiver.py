"""The threads that carry out what `_holdings.py` decides: one pulls from each topic, and one sends the outcomes.

These threads outlast an outage by retrying. If they reported it, Celery would close the channel and forget its running
tasks, which would then run twice.
"""

import atexit
import logging
import os
import random
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import monotonic, sleep
from typing import Any
from uuid import uuid4

from magnetar.integrations.celery._errors import GatewayUnavailable, Refused
from magnetar.integrations.celery._gateways import RESPONSE_S, Gateways
from magnetar.integrations.celery._holdings import ACK_WAIT_S, TURN_S, Batches, Holdings, Lease, Outcome, Source
from magnetar.integrations.celery._renewer import RECEIPTS_MAX, Renewer
from magnetar.integrations.celery._retries import Retries
from magnetar.integrations.celery._settings import Settings

WAIT_S = 10.0
"""How long a pull usually waits for a message."""
IDLE_WAIT_S_MAX = 40.0
CHECK_S = 0.25
SETTLE_S = 5.0
"""How long a gateway may take to confirm outcomes before the next one is asked."""
CLOSE_S = 15.0
"""How long closing keeps trying to send outcomes."""
PULLS_END_S = 2.0
DEAD_LETTERS_MAX = 20
"""The number of dead letters in one request, which copies each of them."""
REJECTED = "the worker rejected it, for example because it does not know the task"

Prepare = Callable[[Gateways, Sequence[Mapping[str, Any]]], None]

log = logging.getLogger("magnetar.celery")


class Receiver:
    """Receives the messages of one channel's queues.

    Args:
        wake: Called from any thread when `take` may have something to return.
        prepare: Called with pulled messages before the application gets them. It may send requests.
    """

    def __init__(self, settings: Settings, prefetch: int, wake: Callable[[], None], prepare: Prepare) -> None:
        self._settings = settings
        self._wake = wake
        self._prepare = prepare
        self._headers = {"worker-id": uuid4().hex}
        self._pid = os.getpid()
        self._gateways = Gateways(settings)
        self._holdings = Holdings(settings.lease_s, settings.deliveries_max)
        self._holdings.set_prefetch(prefetch)
        self._lock = threading.RLock()  # Celery's signal handlers can acknowledge messages.
        self._may_pull = threading.Condition(self._lock)
        self._may_settle = threading.Condition(self._lock)
        self._pause = threading.Condition(self._lock)
        self._pullers: dict[Source, tuple[threading.Thread, Gateways]] = {}
        self._failure: Refused | None = None
        self._is_closed = False
        self._renewer = Renewer(settings, self._holdings.held)
        threading.Thread(target=self._settle, name="magnetar outcomes", daemon=True).start()
        atexit.register(self.close)

    # --- calls from the channel ---

    def consume(self, consumer: str, topics: Mapping[int, str]) -> None:
        """Adds the topics of priority levels to those that a consumer pulls."""
        with self._lock:
            for level, topic in topics.items():
                source, gateways = Source(consumer, topic, level), Gateways(self._settings)
                self._holdings.sources.append(source)
                thread = threading.Thread(target=self._pull, args=(source, gateways), name=f"pull {topic}", daemon=True)
                self._pullers[source] = thread, gateways
                thread.start()

    def cancel(self, consumer: str) -> None:
        with self._lock:
            self._holdings.cancel(consumer)
            for source, (_, gateways) in self._pullers.items():
                if source.consumer == consumer:
                    gateways.interrupt()
            self._changed()

    def set_prefetch(self, count: int) -> None:
        with self._lock:
            self._holdings.set_prefetch(count)
            self._changed()

    def take(self) -> Lease | None:
        """Returns a pulled message without waiting. Raises Refused if the first pull from a topic was refused."""
        with self._lock:
            failure, self._failure = self._failure, None
            if failure is not None:
                raise failure
            now_s = monotonic()
            wanted, lease = self._holdings.wanted(now_s), self._holdings.take(now_s)
            if wanted <= 0 < self._holdings.wanted(now_s):
                self._may_pull.notify_all()
            return lease

    def get(self, topics: Iterable[str]) -> Lease | None:
        """Pulls and takes one message, regardless of the prefetch count."""
        for topic in topics:
            source = Source("", topic, asked_s=monotonic())
            for message in self._request(self._gateways, source, 1, 0, []):
                self._prepare(self._gateways, [message])
                lease = Lease(source, message["receipt"], message, source.asked_s)
                with self._lock:
                    self._holdings.held[lease.receipt] = self._holdings.taken[lease.receipt] = lease
                return lease
        return None

    def end(self, receipt: str | None, outcome: Outcome, *, with_earlier: bool = False) -> None:
        """Sets the outcome of a taken message, or with None of all of them. Another thread sends it."""
        with self._lock:
            taken = self._holdings.taken
            if receipt is not None and receipt not in taken:
                return
            for one in list(taken) if with_earlier or receipt is None else [receipt]:
                self._holdings.end(taken[one], outcome)
                if one == receipt:
                    break
            self._changed()

    def close(self) -> None:
        """Sends the remaining outcomes, and releases all other messages."""
        if self._is_closed or self._pid != os.getpid():
            return
        atexit.unregister(self.close)
        with self._lock:
            self._is_closed = True
            pullers = dict(self._pullers)
            for source in pullers:
                self.cancel(source.consumer)
            self._changed()
        began_s = monotonic()
        for thread, _ in pullers.values():
            thread.join(max(0.0, began_s + PULLS_END_S - monotonic()))
        while True:
            with self._lock:
                batches = self._holdings.remaining()
            if (problem := self._send(batches)) is None:
                break
            if monotonic() >= began_s + CLOSE_S:
                log.warning("%d messages will be delivered again: %s", len(self._holdings.held), problem)
                break
            sleep(CHECK_S)
        self._renewer.stop()
        self._gateways.close()

    def _changed(self) -> None:
        self._may_pull.notify_all()
        if self._holdings.has_unsent or self._is_closed:
            self._may_settle.notify()
        if self._holdings.can_deliver:
            self._wake()

    # --- pulling ---

    def _pull(self, source: Source, gateways: Gateways) -> None:
        retries, is_idle = Retries(f"receive from {source.topic}"), False
        while (turn := self._wait_for_turn(source)) is not None:
            count, acks = turn
            wait_s, is_idle = self._wait_s(is_idle=is_idle and not acks), False
            try:
                messages = self._request(gateways, source, count, wait_s, acks)
            except (GatewayUnavailable, Refused, ValueError) as error:
                with self._lock:
                    self._holdings.failed(acks)
                    self._holdings.end_pull(source, [], has_more=False)
                    self._changed()
                    if source not in self._holdings.sources:
                        break
                    if isinstance(error, Refused) and not retries.has_succeeded:
                        self._failure = error
                        self._wake()
                sleep(retries.failed(error))
            else:
                retries.succeeded()
                is_idle = not messages
                self._arrived(gateways, source, messages, acks, has_more=len(messages) == count)
        gateways.close()
        with self._lock:
            del self._pullers[source]

    def _wait_s(self, *, is_idle: bool) -> float:
        """Returns how long a pull waits. An idle worker with many topics sends about one request per second.

        The time varies, so that workers that have connected together do not keep sending their pulls together.
        """
        lease_s = self._settings.lease_s
        wait_s = min(WAIT_S, lease_s / 6)
        if is_idle:
            wait_s = max(wait_s, min(1.5 * len(self._pullers), IDLE_WAIT_S_MAX, lease_s * 2 / 3))
        return wait_s * random.SystemRandom().uniform(0.7, 1.0)

    def _wait_for_turn(self, source: Source) -> tuple[int, list[Lease]] | None:
        with self._lock:
            while source in self._holdings.sources:
                if (turn := self._holdings.begin_pull(source, monotonic())) is not None:
                    return turn
                self._may_pull.wait(TURN_S / 2 if self._holdings.wanted(monotonic()) > 0 else CHECK_S)
        return None

    def _request(self, gateways: Gateways, source: Source, count: int, wait_s: float, acks: list[Lease]) -> Any:
        path = gateways.queue_path(
            source.topic,
            "pull",
            max_messages=count,
            wait=wait_s,
            visibility_timeout=self._settings.lease_s,
            max_deliveries=self._settings.deliveries_max,
        )
        # A gateway that hangs must not keep the worker idle for longer than a lease.
        timeout_s = wait_s + min(RESPONSE_S, max(SETTLE_S, self._settings.lease_s / 4))
        return gateways.post(path, {"ack": [lease.receipt for lease in acks]}, timeout_s, self._headers)["messages"]

    def _arrived(
        self,
        gateways: Gateways,
        source: Source,
        messages: list[Mapping[str, Any]],
        acks: list[Lease],
        *,
        has_more: bool,
    ) -> None:
        with self._lock:
            self._holdings.confirmed(acks)
            leases, suspects = self._holdings.admit(source, messages)
        if suspects:  # They must have left before the first suspect can kill this process.
            self._release(source, suspects, min(5.0, self._settings.lease_s / 4))
        self._until_prepared(gateways, source, messages)
        with self._lock:
            if source in self._holdings.sources:
                self._holdings.end_pull(source, leases, has_more=has_more)
                self._holdings.release_surplus(monotonic())
                self._changed()
                return
            for lease in leases:
                lease.outcome = Outcome.RELEASE
            self._holdings.confirmed(leases)
        if leases:
            self._release(source, [lease.receipt for lease in leases], 0)

    def _until_prepared(self, gateways: Gateways, source: Source, messages: list[Mapping[str, Any]]) -> None:
        retries = Retries("read revocations")
        while source in self._holdings.sources:
            try:
                self._prepare(gateways, messages)
                return
            except (GatewayUnavailable, Refused, ValueError) as error:
                sleep(retries.failed(error))

    def _release(self, source: Source, receipts: list[str], delay_s: float) -> None:
        path = self._gateways.queue_path(source.topic, "release", delay=delay_s)
        try:
            self._gateways.post(path, {"receipts": receipts}, SETTLE_S)
        except (GatewayUnavailable, Refused) as error:
            log.warning("%d messages will return only when their leases end: %s", len(receipts), error)

    # --- outcomes ---

    def _settle(self) -> None:
        retries = Retries("acknowledge messages")
        while True:
            with self._lock:
                while not self._is_closed and not (batches := self._holdings.due(monotonic())):
                    self._report_lost()
                    if self._holdings.can_deliver:
                        self._wake()  # The next message may have waited for a renewal.
                    self._wait_for_outcomes()
                if self._is_closed:
                    return
            if (problem := self._send(batches)) is None:
                retries.succeeded()
            else:
                sleep(retries.failed(problem))

    def _wait_for_outcomes(self) -> None:
        if self._holdings.has_unsent:
            # Pulls are taking the acknowledgements along, so this thread need not wake up for each of them.
            self._pause.wait(ACK_WAIT_S / 2)
        else:
            self._may_settle.wait(CHECK_S)

    def _send(self, batches: Batches) -> Exception | None:
        """Sends outcomes. Returns the problem if some must be sent again."""
        problem = None
        for (topic, outcome), leases in batches.items():
            size = DEAD_LETTERS_MAX if outcome is Outcome.DEAD_LETTER else RECEIPTS_MAX
            for part in (leases[start : start + size] for start in range(0, len(leases), size)):
                own = self._send_part(topic, outcome, part)
                problem = problem or own
                with self._lock:
                    (self._holdings.confirmed if own is None else self._holdings.failed)(part)
        return problem

    def _send_part(self, topic: str, outcome: Outcome, leases: list[Lease]) -> Exception | None:
        query = {"reason": REJECTED} if outcome is Outcome.DEAD_LETTER else {}
        path = self._gateways.queue_path(topic, outcome.value, **query)
        try:
            self._gateways.post(path, {"receipts": [lease.receipt for lease in leases]}, SETTLE_S)
        except (GatewayUnavailable, ValueError) as error:
            return error
        except Refused as error:
            if error.status == 401:  # The token may be about to be replaced.
                return error
            if not error.receipts:
                log.error(
                    "%s was refused, so %d messages will be delivered again: %s", outcome.value, len(leases), error
                )
        return None

    def _report_lost(self) -> None:
        while self._renewer.lost:
            log.warning(
                "the lease of a message has ended, so its task may run twice unless the queue was purged: set a "
                "lease_timeout that outlasts outages (topic=`%s`)",
                self._renewer.lost.popleft().source.topic,
            )
