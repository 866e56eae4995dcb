"""The fetcher for a queue subscription, whose messages are acknowledged, nacked or released one by one."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from itertools import islice

from magnetar.client._core.acks import RANGES_PER_GROUP_MAX, AdaptiveBudget, CreditBudget, OffsetRange, ranges_of
from magnetar.client._core.completion import Both, Completion
from magnetar.client._core.dead_letters import Attempt
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.nacks import NackGroup, ShardNacks
from magnetar.client._fetcher.progress import QueueHoldings, Void
from magnetar.client._fetcher.shard_fetcher import FetcherOwner
from magnetar.client._fetcher.subscription_fetcher import (
    HELD_MESSAGES_MAX,
    SubscriptionFetcher,
    add_ranges,
    nothing_to_do,
)
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.client.message import MessageBatch
from magnetar.v1 import broker_pb2

SKIPPED_MAX = 2 * HELD_MESSAGES_MAX
"""How many of the latest skipped messages a fetcher remembers. Threads may still ask after their messages are gone."""

_UNCONTROLLED = broker_pb2.DeliveryMode()


class QueueFetcher(SubscriptionFetcher):
    """Fetches one shard of a queue.

    Args:
        adapts: Whether the fetcher sizes its buffer by the rate at which the application handles messages.

    Attributes:
        is_passed_over: Whether messages were released before the application received them, and none has arrived since.
        resumed_at: The event loop time at which the broker last reported the end of a pause.
    """

    _progress: QueueHoldings

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        messages: int,
        bytes_: int,
        adapts: bool = False,
    ) -> None:
        super().__init__(cluster, topic, location, owner, QueueHoldings(), messages=messages, bytes_=bytes_)
        if adapts:
            self._credits = AdaptiveBudget(messages, bytes_)
        self._adapts = adapts
        self._prefetch = messages
        self._has_other_budget = False
        """Whether the broker still has credit from a budget that was replaced."""
        self._nacks = ShardNacks()
        self._named_asked = False
        self._is_key_ordered = False
        self._consumer_count = 0
        """How many consumers the shard's owner last reported. Its successor waits only for that many."""
        self.is_passed_over = False
        self._mode = _UNCONTROLLED
        self._unused = 0
        """The number of released messages that the broker should not count towards the subscription's rate."""
        self._skipped: dict[int, bool] = {}
        """See `MessageBatch.skipped`."""
        self._skip_replies: list[tuple[str, list[OffsetRange]]] = []
        """The answers to send, each with its field of `SkipReply`."""
        self._has_reported_leaving = False
        self.resumed_at = 0.0

    @property
    def is_paused(self) -> bool:
        return self._mode.is_paused

    @property
    def is_limited(self) -> bool:
        """Whether the subscription has limits, so that messages should not wait in the buffer."""
        return self._mode.is_limited

    @property
    def fills_batches(self) -> bool:
        """Whether the application takes batches under a rate limit. Without a buffer, they would be nearly empty."""
        return self._mode.has_rate and self._core.taken_at_once > 1

    @property
    def _expects_deliveries(self) -> bool:
        return super()._expects_deliveries and not (self._mode.is_paused or self._buffers_little)

    @property
    def _slot_limit(self) -> int:
        # Messages that wait in a worker behind others of their key would hold places, and later start out of turn.
        return min(self._core.slot_messages_max, 1) if self._buffers_little else self._core.slot_messages_max

    @property
    def _buffers_little(self) -> bool:
        return self._mode.is_limited or self._mode.is_fair

    # --- calls from the application ---

    def ack_up_to(self, offset: int) -> Completion:
        raise InvalidArgument("a queue consumer cannot acknowledge by id: pass the Message or the MessageBatch")

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        letters = self._consumer.letters
        if letters is not None and batch.failed_attempts(index) + 1 >= letters.after:
            return letters.give_up_one(self, batch, index, reason)[0]
        if delay_s is None:
            delay_s = self._core.redelivery.delay_s(batch.redelivery_count(index))
        return self.set_aside_one(batch, index, delay_s)[0]

    def nack_batch(self, batch: MessageBatch, delay_s: float | None = None, reason: str = "") -> Completion:
        """Nacks all held messages of a batch. If no delay is given, the consumer's backoff applies.

        Messages whose last attempt failed become dead letters.
        """
        letters = self._consumer.letters
        if letters is not None:
            given_up, rest = batch.delivered_before(letters.after - 1)
            if given_up is not None:
                nacked, _ = letters.give_up(self, given_up, reason)
                return nacked if rest is None else Both(nacked, self.nack_batch(rest, delay_s, reason))
        if delay_s is None:
            delay_s = self._core.redelivery.delay_s(max(map(batch.redelivery_count, range(len(batch)))))
        return self._return(batch, delay_s, counted=True)

    def release(self, batch: MessageBatch) -> None:
        self.is_passed_over = True
        # The tokens of messages from before a stall would add to those that have accumulated since.
        if self._mode.is_limited and not (self._core.demand and self._core.demand.is_stalled):
            self._unused += len(batch) - len(self._skipped.keys() & batch.offsets if self._skipped else ())
        self._return(batch, 0.0, counted=False)

    def release_buffered(self) -> None:
        """Releases the messages that the application has not received."""
        for batch in self._core.take_buffered(self):
            self.release(batch)

    def interrupted(self, batch: MessageBatch, index: int) -> None:
        self.postpone(batch.part(index, index + 1), 0.0)

    def postpone(self, batch: MessageBatch, delay_s: float) -> Completion:
        """Returns messages that the application has received, without counting an attempt."""
        returned, offsets = self.set_aside(batch, delay_s, counted=False)
        if offsets and not delay_s:  # With a delay, `set_aside` has already withheld the later messages.
            self.withhold(self._first_of_slots(batch).keys())
        return returned

    def is_held(self, batch: MessageBatch, index: int) -> bool:
        """Returns whether this delivery attempt is held here, and was neither acknowledged nor nacked."""
        if batch.hold is None or batch.generation != self.generation:
            return False
        if batch.returned and batch.indices[index] in batch.returned:
            return False
        return batch.hold.has(batch.indices[index], batch.redelivery_count(index))

    def is_returned(self, batch: MessageBatch, index: int) -> bool:
        """Returns whether the application has given back this delivery, and no seek or skip has made it void."""
        is_current = batch.generation == self.generation and batch.offsets[index] not in self._skipped
        return is_current and batch.indices[index] in (batch.returned or ())

    def pause_all(self, messages: Iterable[tuple[MessageBatch, int]]) -> None:
        """Stops the ack timeouts of these messages, if they have any."""

    def attempt(self, offset: int) -> Attempt:
        return Attempt(self._subscription_id, self._positions, self.shard_id, offset)

    def set_aside(self, batch: MessageBatch, delay_s: float, *, counted: bool) -> tuple[Completion, list[int]]:
        offsets = self._progress.release_batch(batch)
        returned = self._return_of(batch, offsets, delay_s, counted=counted)
        return returned, [offset for offset in offsets if offset not in self._skipped] if self._skipped else offsets

    def set_aside_one(self, batch: MessageBatch, index: int, delay_s: float) -> tuple[Completion, bool]:
        if not self._progress.release(batch, index):
            return nothing_to_do(), False
        slots = {batch.slots[index]: batch.offsets[index]} if self._core.key_ordered and batch.slots else {}
        offsets = [batch.offsets[index]]
        group = self._return_released(offsets, slots, delay_s, counted=True)
        self._mark_keyless(group, batch, offsets)
        return group, offsets[0] not in self._skipped  # A skipped message does not become a dead letter.

    def acknowledge_aside(self, batch: MessageBatch, index: int) -> Completion:
        if batch.generation != self.generation:
            return nothing_to_do()
        offset = batch.offsets[index]
        if self._progress.is_held(batch, index):  # The message was redelivered to this consumer.
            self._drop_buffered([(offset, offset + 1)])
        self._acks.open.offsets.append(offset)
        return self._queued()

    def _return(self, batch: MessageBatch, delay_s: float, *, counted: bool) -> Completion:
        offsets = self._progress.release_batch(batch)
        return self._return_of(batch, offsets, delay_s, counted=counted)

    def _return_of(self, batch: MessageBatch, offsets: Sequence[int], delay_s: float, *, counted: bool) -> Completion:
        """Nacks these messages of the batch."""
        group = self._return_released(offsets, self._first_of_slots(batch), delay_s, counted=counted)
        self._mark_keyless(group, batch, offsets)
        return group

    def _mark_keyless(self, group: Completion, batch: MessageBatch, offsets: Sequence[int]) -> None:
        """Tells the broker which of the delayed messages have no key, so that they hold up no other message."""
        if not (self._core.key_ordered and isinstance(group, NackGroup) and group.delay_s):
            return
        with suppress(MagnetarError):  # Messages that cannot be decoded may have keys, so they are not marked.
            keys = batch.key_column
            keyless = [one for one in offsets if not keys or keys[bisect_left(batch.offsets, one)] is None]
            group.add_keyless(ranges_of(keyless) if keyless else [])

    def _first_of_slots(self, batch: MessageBatch) -> dict[int, int]:
        """In key-ordered mode, returns the first offset of each slot.

        A keyless message from `Message.copy` has no slot.
        """
        if not self._core.key_ordered or not batch.slots:
            return {}
        return dict(zip(reversed(batch.slots), reversed(batch.offsets), strict=True))

    def _return_released(
        self, offsets: Sequence[int], slots: Mapping[int, int], delay_s: float, *, counted: bool
    ) -> Completion:
        if not offsets:
            return nothing_to_do()
        group = self._nacks.add(ranges_of(offsets), delay_s, self._loop.time(), counted=counted, slots=slots)
        if counted or delay_s:
            self.withhold(slots.keys())
        if self._dead:
            self._end_all(self._end_error)
        self._expect_progress()
        self.wake()
        return group

    def withhold(self, slots: Set[int]) -> None:
        """Releases the messages of these slots that the application has not received yet.

        An earlier message of each slot was nacked, and these messages must be redelivered after it.
        """
        for batch in self._consumer.drop_slots(self, slots) if slots else ():
            self.release(batch)

    @property
    def letters(self) -> DeadLetters | None:
        return self._consumer.letters

    # --- requests ---

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        super()._request_open(request, number)
        opening = request.open[-1]
        opening.consumer_count = self._consumer_count
        opening.dead_letter_topic = "" if self.letters is None else self.letters.topic
        capacity = add_ranges(opening.held, self._progress.held(), HELD_MESSAGES_MAX)
        opening.follows_skips = True
        add_ranges(opening.acknowledging, self._acks.unconfirmed_ranges(), RANGES_PER_GROUP_MAX)
        now_s = self._loop.time()
        for group in self._nacks.name_all():
            given = opening.nacked.add(delay_ms=group.delay_ms(now_s), uncounted=not group.counted)
            add_ranges(given.keyless, group.keyless, capacity)
            capacity = add_ranges(given.ranges, group.ranges, capacity)
        nacked = sum(len(given.ranges) + len(given.keyless) for given in opening.nacked)
        return len(opening.held) + len(opening.acknowledging) + nacked

    def _fill_credit(self, request: broker_pb2.ConsumeRequest) -> None:
        if self._has_other_budget and self._is_open:
            request.credits.add(handle=self._number, withdraw=True)
            self._has_other_budget, self._has_withdrawn = False, True
        super()._fill_credit(request)

    def _fill_more(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._adapts:
            self._core.expect(self._credits.messages)
        if self._unused and not self._finish_id:
            request.credits.add(handle=self._number, unused=self._unused)
            self._unused = 0
        if self._core.is_leaving and not self._has_reported_leaving and not self._finish_id:
            request.credits.add(handle=self._number, stop=True, leaving=True)
            self._has_reported_leaving = True
        ranges = self._fill_skip_reply(request) if self._skip_replies and not self._finish_id else 0
        # On close, the broker takes back all unacknowledged messages, including those still in flight.
        may_nack = not self._finish_id and not self._nacks_would_overtake
        if self._nacks and may_nack:
            ranges += self._fill_nacks(request)
        return ranges + super()._fill_more(request)

    def _fill_skip_reply(self, request: broker_pb2.ConsumeRequest) -> int:
        reply, count = request.skip_replies.add(handle=self._number), 0
        while self._skip_replies and count < RANGES_PER_GROUP_MAX:
            state, ranges = self._skip_replies.pop()
            for start, end in ranges:
                getattr(reply, state).add(start=start, end=end)
            count += len(ranges)
        if self._skip_replies:
            self.wake()
        return count

    @property
    def _nacks_would_overtake(self) -> bool:
        """Whether acknowledgements of a key-ordered queue have to wait for a response, which wakes the fetcher."""
        return self._core.key_ordered and self._acks.unsent and not self._acks.queued

    def _fill_close(self, request: broker_pb2.ConsumeRequest) -> None:
        if not self._nacks.queued:
            super()._fill_close(request)

    def _fill_nacks(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._nacks.named and not self._named_asked:
            # The response to the open request does not confirm these nacks. To get a confirmation, send an empty
            # acknowledgement, to which the broker responds once all earlier requests are stored.
            self._named_asked = True
            stored = partial(self._named_stored, self._nacks.named)
            request.acks.add(handle=self._number, request_id=self._request(stored), seeks=self._progress.times_sought)
        ranges = 0
        while self._nacks.queued and ranges < RANGES_PER_GROUP_MAX:
            ranges += self._fill_nack(request, self._nacks.next_group())
        if self._nacks.queued:
            self.wake()
        return ranges

    def _fill_nack(self, request: broker_pb2.ConsumeRequest, group: NackGroup) -> int:
        nack = request.nacks.add(handle=self._number, uncounted=not group.counted, positions=self._positions)
        for start, end in group.ranges:
            nack.ranges.add(start=start, end=end)
        for start, end in group.keyless:
            nack.keyless.add(start=start, end=end)
        nack.request_id = self._request(self._on_nack_response)
        nack.delay_ms = group.delay_ms(self._loop.time())
        self._nacks.sent(nack.request_id, group)
        return len(group.ranges) + len(group.keyless)

    # --- responses ---

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        generation, self._consumer_count = self.generation, 0
        self._is_key_ordered = opened.key_ordered if self._core.inherits_key_order else self._core.key_ordered
        if self._is_key_ordered:
            self._core.keep_key_order()
        super().opened(opened)
        self._follow_mode(opened.mode if opened.HasField("mode") else _UNCONTROLLED)
        if self.generation != generation:
            self._open_again("a seek invalidated the list of held messages in the open request")

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        if notice.acknowledged:
            self._drop_buffered((one.start, one.end) for one in notice.acknowledged)
        elif notice.skipped:
            self._follow_skip(_offsets_in((one.start, one.end) for one in notice.skipped))
        elif notice.HasField("consumer_count"):
            self._consumer_count = notice.consumer_count
        elif notice.HasField("mode"):
            self._follow_mode(notice.mode)
        super().noticed(notice)

    def _follow_skip(self, offsets: set[int]) -> None:
        """Drops the skipped messages that no handler has begun, marks the others, and tells the broker which is which.

        The broker keeps the place of a running message until it is acknowledged or returned.
        """
        self._core.run_posted_calls()
        for batch in self._core.drop_offsets(self, offsets):
            self.release(batch)
        new = (offsets & _offsets_in(self._progress.unfinished())).difference(self._skipped)
        self._skipped.update(dict.fromkeys(new, False))
        for oldest in list(islice(self._skipped, max(0, len(self._skipped) - SKIPPED_MAX))):
            del self._skipped[oldest]
        if new:
            self._core.skipped(self, new)
        running = offsets & _offsets_in(self._progress.unfinished())
        finished = (offsets - running) & _offsets_in(self._acks.unconfirmed_ranges())
        for state, found in (("running", running), ("finished", finished), ("waiting", offsets - running - finished)):
            if found:
                self._skip_replies.append((state, ranges_of(sorted(found))))
        self.wake()

    def _follow_mode(self, mode: broker_pb2.DeliveryMode) -> None:
        """Empties the buffer at a pause, and when limits begin or end. The broker sends this after its deliveries."""
        limits_change = (mode.is_limited, mode.is_fair) != (self._mode.is_limited, self._mode.is_fair)
        if mode.is_paused or limits_change:
            self.release_buffered()
            self._core.release_unstarted(self.topic)
        if self._mode.is_paused and not mode.is_paused:
            self.resumed_at = self._loop.time()
        self._mode = mode
        if not limits_change:
            return
        if not self._adapts:  # With limits, a large fixed prefetch would be delivered and released again for each job.
            budget = AdaptiveBudget if self._buffers_little else CreditBudget
            self._credits, self._has_other_budget = budget(self._prefetch, self._credits.bytes), True
        self._core.limits_changed()
        self.wake()

    def _drop_buffered(self, ranges: Iterable[OffsetRange]) -> None:
        """Forgets these messages unless the application has received them. The broker is not told."""
        for batch in self._core.drop_offsets(self, _offsets_in(ranges)):
            self._progress.release_batch(batch)

    def _arrived(self, batch: MessageBatch, delivery: broker_pb2.Delivery) -> None:
        batch.is_key_ordered, batch.returned, batch.committing = self._is_key_ordered, set(), set()
        batch.skipped = self._skipped
        for offset in self._skipped.keys() & batch.offsets if self._skipped else ():
            del self._skipped[offset]  # The shard's former owner failed before it had stored the skip.
        if excused := delivery.excused:
            batch.excused = dict(zip(excused[::2], excused[1::2], strict=False))
        if isinstance(self._credits, AdaptiveBudget):
            self._credits.follow_rotation(batch.slots if self._mode.is_fair else (), self._core.handlers)
            # A key cannot move to an idle consumer while it has buffered messages, so a larger buffer holds up more.
            self._credits.may_exceed = not (self._is_key_ordered or self._buffers_little)
        self._buffer(batch, delivery)

    def _buffer(self, batch: MessageBatch, delivery: broker_pb2.Delivery) -> None:
        if (demand := self._core.demand) is not None and demand.is_busy:
            self.dropped(batch, 0)
            self.release(batch)
            return
        self.is_passed_over = False
        self._consumer.arrived(batch)
        if self._nacks and self._core.key_ordered:
            self.withhold(self._nacks.overtaking(batch.offsets, batch.slots))

    def _on_nack_response(self, result: broker_pb2.AckResult) -> None:
        refused = BrokerError.of(result.error) if result.HasField("error") else None
        if refused is not None and not refused.final:
            # The nack group stays unconfirmed, and the next open request lists it.
            self._reopen(refused)
        elif (group := self._nacks.on_response(result.request_id)) is not None:
            self._progressed()
            group.end(None if refused is None else refused.public())

    def _named_stored(self, groups: list[NackGroup], result: broker_pb2.AckResult) -> None:
        if result.HasField("error"):
            self._reopen(BrokerError.of(result.error))
            return
        self._progressed()
        self._nacks.end_named(groups)
        for group in groups:
            group.end()

    def _end(self, completion: Completion, error: MagnetarError | None) -> None:
        if isinstance(completion, NackGroup):
            completion.end(error)  # A failed nack is not reported, because its messages are redelivered in any case.
        else:
            super()._end(completion, error)

    def _forget(self, void: Void) -> None:
        if void is Void.ALL:
            # Discard the nacks. If they were sent now, they would apply to messages that are delivered after the seek.
            self._end_nacks()
            self._skipped = {}
        super()._forget(void)

    # --- the connection ---

    def _open(self, stream: ConsumeStream) -> int:
        number = super()._open(stream)
        self._named_asked = self._has_reported_leaving = False
        self._skip_replies.clear()  # The broker asks again.
        return number

    def _handle_closed(self) -> None:
        self._end_nacks()

    def _end_nacks(self) -> None:
        for group in self._nacks.take_all():
            group.end()

    def _waiting(self) -> bool:
        return super()._waiting() or bool(self._nacks)

    def _resent_requests(self) -> list[Completion]:
        return [*super()._resent_requests(), *self._nacks.name_all()]

    def _give_up(self) -> list[Completion]:
        return [*super()._give_up(), *self._nacks.take_all()]

    def _is_idle(self) -> bool:
        # Messages that were only buffered are redelivered in any case, so their release need not be confirmed.
        return super()._is_idle() and not any(group.counted or group.delay_s for group in self._nacks.groups())


def _offsets_in(ranges: Iterable[OffsetRange]) -> set[int]:
    return {offset for start, end in ranges for offset in range(start, end)}
