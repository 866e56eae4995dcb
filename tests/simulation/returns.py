"""Checks the redelivery of queue messages after nacks, delays and consumer crashes.

1. A message's delivery count never decreases, even if the shard gets another owner. A nack that was confirmed to the
   consumer is counted. While the shard keeps its owner, every nack is counted, even if its connection broke.
2. A message that was nacked with a delay is not redelivered early, apart from differences between brokers' clocks.
3. Between a nack and the redelivery, no later message with the same key is delivered for the first time. A redelivery
   also counts if the client drops it because the application is still processing an earlier delivery of that message.
   That application got the message before the later messages, whatever another consumer does with it.
4. No message is delivered while its delivery count is being stored.

The checks at the end of the run verify that nacked messages are redelivered at all, like all unacknowledged messages.

A consumer may hold outdated deliveries, because other consumers have had the message since, or because its broker was
replaced without noticing. Each consumer is therefore checked only against what was known when it was opened.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from simulation.entropy import EPOCH_S
from simulation.oracle import Oracle

from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client.consumer import topic_consumer_of
from magnetar.managed_log.cursor_ledger import CursorLedger
from magnetar.managed_log.cursors.cursor import Cursor, CursorTable
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.managed_log.log import ManagedLog
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.v1 import broker_pb2
from magnetar.wire import selection
from magnetar.wire.batch import parse_header

Place = tuple[int, int]

DELAY_LOST_S = 0.005
"""Delays are sent in milliseconds."""


@dataclass(frozen=True, slots=True)
class Known:
    """The count that a message had at some time, at least; from then on, and until when it was delayed."""

    count: int
    since: float
    due: float = 0.0


class Returns:
    """Of one queue."""

    def __init__(
        self,
        oracle: Oracle,
        subscription: str,
        clock_spread_s: Callable[[], float],
        certain_since: Callable[[int, float], bool],
        served_alone: Callable[[int], int],
    ) -> None:
        self._oracle = oracle
        self._subscription = subscription
        self._clock_spread_s = clock_spread_s
        self._certain_since = certain_since
        self._served_alone = served_alone
        self._known: dict[Place, Known] = {}
        self._delayed: dict[Place, Known] = {}
        self._counted: dict[Place, tuple[object, int, float]] = {}
        """What a consumer gave back last, how often it had been delivered then, and when that was."""
        self._nacked: dict[Place, tuple[object, int, int]] = {}
        """The consumer that gave the message back last while it had it, the count then, and the shard's epoch."""
        self._holders: dict[Place, object] = {}
        """The consumer that got the message last."""
        self._acknowledged: set[Place] = set()
        """Also without an answer: its consumer sends the acknowledgement again, at any later time."""
        self._failed: dict[str, dict[Place, float]] = defaultdict(dict)
        """By key: what was given back by the one that had it, and did not come again."""
        self._receivers: dict[Place, list[Any]] = defaultdict(list)
        """The consumers whose users ever got the message."""

    def received(
        self, place: Place, count: int, by: object, opened_at: float, certain: Callable[[float], bool]
    ) -> None:
        """`certain`: see `SubscriptionOracle.received`."""
        now, known = self._oracle.now(), self._known.get(place)
        if known is not None and count < known.count and opened_at > known.since and certain(known.since):
            self._fail(f"count: it fell from {known.count} to {count}", place)
        if known is None or count > known.count:
            self._known[place] = Known(count, now)
        counted_by, counted, counted_at = self._counted.get(place, (None, 0, 0.0))
        if counted_by is by and count < counted and certain(counted_at):
            self._fail(f"count: it is {count}, and its {counted}. failure was stored", place)
        nacked_by, nacked, epoch = self._nacked.get(place, (None, 0, 0))
        if nacked_by is by and count <= nacked and 0 != epoch == self._served_alone(place[0]):
            self._fail(f"count: it is {count} again after a nack", place)
        delayed = self._delayed.get(place)
        # It was given out after the nack if that is counted, or if its consumer is newer.
        if delayed is not None and (count >= delayed.count or (opened_at > delayed.since and certain(delayed.since))):
            early_s = delayed.due - now
            if early_s > DELAY_LOST_S + self._clock_spread_s():
                self._fail(f"delay: it came {early_s:.3f} s too early", place)
        key = self._key(place)
        if key is None:
            return
        if place not in self._holders:
            failed = self._failed[key].items()
            earlier = [one for one, since in failed if one[1] < place[1] and self._certain_since(one[0], since)]
            if earlier := [one for one in earlier if not self._has_copy(by, one)]:
                self._fail(f"key order: it came before {earlier} came again: key={key}", place)
        self._failed[key].pop(place, None)
        self._holders[place] = by
        self._receivers[place].append(by)

    def _has_copy(self, consumer: Any, place: Place) -> bool:
        """Its user got the message and still has it. Another consumer gave it back."""
        if consumer not in self._receivers[place] or self._nacked[place][0] is consumer:
            return False
        fetcher = topic_consumer_of(consumer).fetchers.get(place[0])
        return fetcher is not None and any(start <= place[1] < end for start, end in fetcher._progress.held())

    def arrives(self, fetcher: SubscriptionFetcher, delivery: broker_pb2.Delivery) -> None:
        """A delivery comes to a client, which drops the messages that it holds already."""
        batches = zip(delivery.first_offsets, delivery.batches, strict=True)
        offsets = {
            first + index
            for first, batch in (batches if delivery.batches else [(delivery.first_offset, delivery.batch)])
            for index in selection.indices(delivery.selection, parse_header(batch).count)
        }
        for failed in self._failed.values():
            for shard, offset in list(failed):
                if (
                    shard == fetcher.shard_id
                    and any(fetcher.belongs_to(one._core) for one in self._receivers[shard, offset])
                    and any(start <= offset < end for start, end in fetcher._progress.held())
                    and offset in offsets
                ):
                    del failed[shard, offset]

    def acknowledged(self, place: Place) -> None:
        """Or tried to: it need not come again."""
        self._acknowledged.add(place)
        if (key := self._key(place)) is not None:
            self._failed[key].pop(place, None)
            self._holders[place] = None

    def gives_back(self, place: Place, by: object, count: int) -> None:
        """It is pending at this consumer, as the shard's owner knows it."""
        self._nacked[place] = by, count, self._served_alone(place[0])
        key = self._key(place)
        if key is not None and self._holders.get(place) is by and place not in self._acknowledged:
            self._failed[key][place] = self._oracle.now()

    def gave_back(self, place: Place, by: object, count: int, due: float, cursor: Any, *, counts: bool) -> None:
        """The nack was answered, and no other consumer has the message: the shard's cursor shows it.

        `count`: of earlier deliveries, as this consumer saw it. No failure is stored for what another one acknowledged.
        `counts`: no replaced broker served the shard since, which can have given the message out once more uncounted.
        """
        if counts and place not in self._acknowledged:
            self._counted[place] = by, count + 1, self._oracle.now()
        if cursor is not None and cursor.returned.due_us(place[1]) >= (EPOCH_S + due) * 1e6:
            known = Known(cursor.returned.count(place[1]), self._oracle.now(), due)
            self._known[place] = self._delayed[place] = known

    def _key(self, place: Place) -> str | None:
        return self._oracle.sent[self._oracle.log[place[0]][place[1]]].key

    def _fail(self, words: str, place: Place) -> None:
        self._oracle.fail(f"{words}: subscription={self._subscription} shard={place[0]} offset={place[1]}")


def observe_arrivals(queues: Mapping[tuple[str, str], Returns | None]) -> None:
    """`queues`: by topic and subscription."""
    delivered = SubscriptionFetcher.delivered

    def observed(fetcher: SubscriptionFetcher, delivery: broker_pb2.Delivery) -> None:
        if (returns := queues.get((fetcher.topic, fetcher._core.subscription))) is not None:
            returns.arrives(fetcher, delivery)
        delivered(fetcher, delivery)

    SubscriptionFetcher.delivered = observed  # type: ignore[method-assign]


@dataclass(slots=True)
class Storing:
    """A count on its way to the cursor ledger. A group that is being formed takes it along, and makes it durable before
    it is `answered` with the next one."""

    table: CursorTable
    cursor: Cursor
    change: CursorRedelivery
    answered: asyncio.Future[None]
    is_taken: bool = False


def observe(oracle: Oracle) -> None:
    """Number 4, for all queues from now on."""
    redeliver, deliver = ManagedLog.redeliver, QueueDispatch._deliver_pending
    take, complete = CursorTable.take, CursorLedger._complete_stored
    storing: list[Storing] = []

    def given_back(shard_log: ManagedLog, name: str, change: CursorRedelivery) -> asyncio.Future[None]:
        answered = redeliver(shard_log, name, change)
        if change.count:
            storing.append(Storing(shard_log._cursors.table, shard_log.cursors[name], change, answered))
        return answered

    def taken(table: CursorTable) -> Any:
        for one in storing:
            one.is_taken |= one.table is table
        return take(table)

    def durable(ledger: CursorLedger) -> None:
        storing[:] = [one for one in storing if not (one.is_taken and one.table is ledger.table)]
        complete(ledger)

    def delivered(core: QueueDispatch, consumer: Any, batch: Any, bits: int) -> Any:
        storing[:] = [one for one in storing if not one.answered.done()]
        changes = [one.change for one in storing if one.cursor is core.cursor]
        offsets = {offset - batch.first_offset for change in changes for offset in change.offsets}
        if early := sorted(batch.first_offset + at for at in offsets if at >= 0 and bits >> at & 1):
            oracle.fail(f"count: messages are delivered before it is stored: offsets={early}")
        return deliver(core, consumer, batch, bits)

    ManagedLog.redeliver = given_back  # type: ignore[method-assign]
    QueueDispatch._deliver_pending = delivered  # type: ignore[method-assign]
    CursorTable.take = taken  # type: ignore[method-assign]
    CursorLedger._complete_stored = durable  # type: ignore[method-assign]
