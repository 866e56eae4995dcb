"""The fetcher for a stream or queue subscription. It sends acknowledgements, nacks, seeks and the close request.

Unconfirmed requests are sent again, in order, after a reconnect. `progress.py` decides how they affect deliveries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import partial
from typing import Any

from magnetar.client._core.acks import RANGES_PER_GROUP_MAX, AdaptiveBudget, OffsetRange, ranges_of
from magnetar.client._core.completion import Both, Completion
from magnetar.client._core.dead_letters import Attempt
from magnetar.client._fetcher.ancestors import TakenEnd
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.nacks import NackGroup, ShardNacks
from magnetar.client._fetcher.progress import QueueHoldings, Seek, StreamPosition, Void
from magnetar.client._fetcher.shard_fetcher import FetcherOwner, ShardFetcher
from magnetar.client._transport.broker_error import NOT_OWNER, REFUSED, BrokerError, unavailable
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.features import DELIVERY
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, MagnetarError, OrderRefused
from magnetar.client.message import MessageBatch
from magnetar.v1 import broker_pb2, metadata_pb2

KEPT_BACK_MAX = 10_000
"""Maximum number of `nack` calls whose messages the client delays itself because the broker cannot."""

HELD_MESSAGES_MAX = 50_000
"""Maximum number of held messages that are listed when a queue is reopened.

Brokers reject longer lists. Messages that are not listed may be delivered twice.
"""


class SubscriptionFetcher(ShardFetcher):
    """Fetches one shard for a subscription. The `progress` argument selects stream or queue behavior."""

    _progress: StreamPosition | QueueHoldings

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        progress: Callable[[], StreamPosition | QueueHoldings],
        messages: int,
        bytes_: int,
        adapts: bool = False,
    ) -> None:
        super().__init__(cluster, topic, location, owner, progress(), messages=messages, bytes_=bytes_)
        if adapts:
            self._credits = AdaptiveBudget(messages, bytes_)
        self._adapts = adapts
        self._acks = self._progress.acks
        self._nacks = ShardNacks()
        self._stores_delays = False
        """Whether the broker stores the redelivery counts and delays of nacked messages, and confirms nacks."""
        self._named_asked = False
        self._kept_back = 0
        self._finish: Completion | None = None
        self._finish_id = 0
        self._dead = False
        self._end_error: MagnetarError | None = None
        """The error for acknowledgements made after the fetcher has ended, or None if the messages are not needed."""
        self._subscription_id = 0
        self._positions = 0
        """The number of seeks that the shard's cursor has had."""
        self._followed: int | None = None
        """The seek count under which the application took all ancestors to their ends, or None if it has not."""
        self._sent_first = 0
        """The number of acknowledgements in ancestors that must complete before this shard's are sent."""
        self._is_ancestor_late = False
        """Whether one of the ancestors' acknowledgements timed out and may not be durable."""
        self._release_ends: asyncio.TimerHandle | None = None
        """The deadline timer for releasing the shard, set while another consumer waits for it."""

    # --- calls from the application ---

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        return self._queued() if self._progress.ack(batch, index) else nothing_to_do()

    def ack_batch(self, batch: MessageBatch) -> Completion:
        return self._queued() if self._progress.ack_batch(batch) else nothing_to_do()

    def ack_up_to(self, offset: int) -> Completion:
        """Acknowledges a stream up to and including the message at this offset. Raises InvalidArgument."""
        position = self._progress
        if not isinstance(position, StreamPosition):
            raise InvalidArgument("a queue consumer cannot acknowledge by id: pass the Message or the MessageBatch")
        if offset >= position.given_max:
            raise InvalidArgument(
                "this consumer has not received the message: use seek(After(id)) to move the subscription past it "
                f"(topic=`{self.topic}` id=`{self.shard_id}:{offset}`)"
            )
        return self._queued() if position.ack_up_to(offset) else nothing_to_do()

    def _queued(self) -> Completion:
        """Returns the open ack group. The first acknowledgement in a group wakes the stream."""
        group = self._acks.open
        if not group.announced:
            if self._dead:
                self._acks.take_all()
                group.end(self._end_error)
                return group
            group.announced = True
            self._acknowledge_ancestors()
            self._expect_progress()
            self.wake()
        return group

    def _acknowledge_ancestors(self) -> None:
        for first in self._consumer.acknowledge_ancestors(self, self._progress.times_sought):
            self._sent_first += 1
            # If the ancestor's fetcher has ended, so has this completion, and a retry would get the same result.
            first.listen(partial(self._on_ancestor_response, first, is_final=first.ended))

    def _on_ancestor_response(self, first: Completion, *, is_final: bool) -> None:
        self._sent_first -= 1
        if isinstance(first.error, ClusterUnavailable) and not is_final:
            self._is_ancestor_late = True
        elif first.error is not None:
            # If they were sent anyway, these acknowledgements could be durable while those of older messages are not.
            for group in self._acks.take_all():
                self._end(group, first.error)
        # All ancestors are retried together. Retrying after each timeout would multiply the waits in an outage.
        if self._is_ancestor_late and not self._sent_first:
            self._is_ancestor_late = False
            if self._acks:
                self._acknowledge_ancestors()
        self.wake()

    def acknowledge_end(self, offset: int) -> Completion:
        """Acknowledges everything in the shard, which ends at `offset`."""
        self._acks.open.floor = offset
        return self._queued()

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        letters = self._consumer.letters
        if letters is not None and batch.redelivery_count(index) + 1 >= letters.after:
            return letters.give_up_one(self, batch, index, reason)[0]
        if not self._stores_delays:
            return self.nack_batch(batch.part(index, index + 1), delay_s, reason)
        if delay_s is None:
            delay_s = self._consumer.redelivery.delay_s(batch.redelivery_count(index))
        return self.set_aside_one(batch, index, delay_s)[0]

    def nack_batch(self, batch: MessageBatch, delay_s: float | None = None, reason: str = "") -> Completion:
        """Nacks all held messages of a batch. If no delay is given, the consumer's backoff applies.

        Messages whose last attempt failed become dead letters. Raises OrderRefused if the broker cannot delay messages
        yet.
        """
        queue, letters = self._queue, self._consumer.letters
        if letters is not None:
            given_up, rest = batch.delivered_before(letters.after - 1)
            if given_up is not None:
                nacked, _ = letters.give_up(self, given_up, reason)
                return nacked if rest is None else Both(nacked, self.nack_batch(rest, delay_s, reason))
        if delay_s and not self._stores_delays:
            raise OrderRefused(
                "messages cannot be delayed while the cluster can still be downgraded: run `magnetar cluster level "
                "--raise` first"
            )
        if delay_s is None:
            delay_s = self._consumer.redelivery.delay_s(max(map(batch.redelivery_count, range(len(batch)))))
            if delay_s and not self._stores_delays:
                return self._nack_later(queue, batch, delay_s)
        return self._return(queue, batch, delay_s, counted=True)

    def _nack_later(self, queue: QueueHoldings, batch: MessageBatch, delay_s: float) -> Completion:
        """Keeps the messages in the client for the delay and then nacks them, because the broker cannot delay them.

        In key-ordered mode they are nacked immediately, because later messages of their keys would overtake them.
        """
        if self._consumer.key_ordered or self._kept_back >= KEPT_BACK_MAX:
            return self._return(queue, batch, 0.0, counted=True)

        kept = queue.keep_back(batch)

        def release() -> None:
            self._kept_back -= 1
            self._return_released(queue.release_kept(batch, kept), {}, 0.0, counted=True)

        self._kept_back += 1
        self._loop.call_later(delay_s, release)
        return nothing_to_do()

    def release(self, batch: MessageBatch) -> None:
        if isinstance(self._progress, QueueHoldings):
            self._return(self._progress, batch, 0.0, counted=False)

    def interrupted(self, batch: MessageBatch, index: int) -> None:
        one = batch.part(index, index + 1)
        _, offsets = self.set_aside(one, 0.0, counted=False)
        if offsets:
            self.withhold(self._first_of_slots(one).keys())

    def attempt(self, offset: int) -> Attempt:
        return Attempt(self._subscription_id, self._positions, self.shard_id, offset)

    def set_aside(self, batch: MessageBatch, delay_s: float, *, counted: bool) -> tuple[Completion, list[int]]:
        offsets = self._queue.release_batch(batch)
        return self._return_released(offsets, self._first_of_slots(batch), delay_s, counted=counted), offsets

    def set_aside_one(self, batch: MessageBatch, index: int, delay_s: float) -> tuple[Completion, bool]:
        if not self._queue.release(batch, index):
            return nothing_to_do(), False
        slots = {batch.slots[index]: batch.offsets[index]} if self._consumer.key_ordered and batch.slots else {}
        return self._return_released([batch.offsets[index]], slots, delay_s, counted=True), True

    def acknowledge_aside(self, batch: MessageBatch, index: int) -> Completion:
        if batch.generation != self.generation:
            return nothing_to_do()
        self._acks.open.offsets.append(batch.offsets[index])
        return self._queued()

    def _return(self, queue: QueueHoldings, batch: MessageBatch, delay_s: float, *, counted: bool) -> Completion:
        offsets = queue.release_batch(batch)
        return self._return_released(offsets, self._first_of_slots(batch), delay_s, counted=counted)

    def _first_of_slots(self, batch: MessageBatch) -> dict[int, int]:
        """In key-ordered mode, returns the first offset of each slot. A copy without a key has no slot."""
        if not self._consumer.key_ordered or not batch.slots:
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
        """Releases the unreceived messages of these slots, so that they are redelivered after the failed ones."""
        for batch in self._consumer.drop_slots(self, slots) if slots else ():
            self.release(batch)

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        self._acks.start_over()
        if opened.subscription_id:
            is_another = opened.subscription_id != self._subscription_id
            if self._subscription_id and (is_another or opened.positions > self._positions):
                self._progress.was_sought()
            self._subscription_id, self._positions = opened.subscription_id, opened.positions
        generation = self.generation
        super().opened(opened)
        if self.individual and self.generation != generation:
            self._open_again("the broker would not redeliver the messages that the open request listed")

    def _arrived(self, batch: MessageBatch) -> None:
        super()._arrived(batch)
        if self._nacks and self._consumer.key_ordered:
            self.withhold(self._nacks.overtaking(batch.offsets, batch.slots))

    def acks_ended(self) -> list[Completion]:
        """Returns the completions that end when all acknowledgements so far are confirmed."""
        return list(self._acks.groups())

    @property
    def _queue(self) -> QueueHoldings:
        if isinstance(self._progress, StreamPosition):
            raise InvalidArgument("a stream consumer has no nack: seek to the message")
        return self._progress

    def seek(self, position: metadata_pb2.StartPosition, mark: bytes = b"") -> Seek:
        """Starts a seek, which voids all earlier deliveries, even those the application holds. For `mark`, see
        `Seek`."""
        seek = Seek(position, mark)
        self._forget(self._progress.seek(seek))
        if self._dead:
            self._end_all(self._end_error)
        self._expect_progress()
        self.wake()
        return seek

    def seek_above(self, times_sought: int | None = None) -> None:
        """Records a seek of the whole subscription that was made through other shards.

        Args:
            times_sought: The new seek count, or None for one more than this fetcher knows.
        """
        if times_sought is None:
            times_sought = self._progress.times_sought + 1
        self._forget(self._progress.seek_above(times_sought))

    def seek_failed(self) -> None:
        """Records that the seek did not happen, and reopens the shard so that dropped messages are redelivered."""
        self._progress.stay()
        self._open_again("a seek failed in other shards")

    def finish(self) -> Completion:
        """Sends the queued requests and closes the handle.

        The result completes when all acknowledgements are durable and the remaining messages are released.
        """
        if self._finish is None:
            self._finish = Completion()
            self._expect_progress()
            self.wake()
            self._finish_if_idle()
        return self._finish

    # --- requests ---

    @property
    def letters(self) -> DeadLetters | None:
        return self._consumer.letters

    @property
    def stores_delays(self) -> bool:
        return self._stores_delays

    @property
    def names_attempts(self) -> bool:
        """Whether the broker has sent the IDs that distinguish one attempt to process a message from another."""
        return self._subscription_id != 0

    @property
    def _understands_stop(self) -> bool:
        return self._stores_delays

    @property
    def _opens_with_credit(self) -> bool:
        """After following its ancestors, the consumer waits for this shard, so early credit saves a round trip."""
        return self._followed is not None and not (self._is_active or self._acks or self._progress.seeks)

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        consumer = self._consumer
        kind = metadata_pb2.SUBSCRIPTION_TYPE_QUEUE if self.individual else metadata_pb2.SUBSCRIPTION_TYPE_STREAM
        opening = request.open.add(
            handle=number,
            topic=self.topic,
            shard_id=self.shard_id,
            subscription=consumer.subscription,
            type=kind,
            key_ordered=consumer.key_ordered,
            start=consumer.start_of(self),
            consumer=consumer.consumer_name,
            followed=self._followed,
            stands_by=self.opened_once and not self._is_active,
            subscription_id=self._subscription_id,
            positions=self._positions,
        )
        capacity = _name(opening.held, self._progress.held(), HELD_MESSAGES_MAX)
        now_s = self._loop.time()
        for group in self._nacks.name_all():
            given = opening.nacked.add(delay_ms=group.delay_ms(now_s), uncounted=not group.counted)
            capacity = _name(given.ranges, group.ranges, capacity)
        return len(opening.held) + sum(len(given.ranges) for given in opening.nacked)

    def _fill_more(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._adapts:
            self._consumer.expect(self._credits.messages)
        # On close, the broker takes back all unacknowledged messages, including those still in flight.
        ranges = self._fill_nacks(request) if self._nacks and not self._finish_id else 0
        if self._sent_first:
            return ranges
        acks = 0
        while self._acks.queued and acks < RANGES_PER_GROUP_MAX:
            acks += self._fill_ack(request)
        if self._acks.unsent:
            if self._acks.queued:
                self.wake()
            return ranges + acks
        # Seeks are sent after the acknowledgements of earlier messages, which would otherwise undo them.
        for seek in self._progress.seeks:
            if not seek.request_id:
                seek.request_id = self._request(partial(self._sought, seek))
                request.seeks.add(
                    handle=self._number, request_id=seek.request_id, position=seek.position, mark=seek.mark
                )
        if self._finish is not None and not self._finish_id and not self._nacks.queued:
            self._finish_id = self._request(self._finished)
            close = request.close.add(handle=self._number, request_id=self._finish_id)
            if self._stores_delays:
                # The application received these messages, so they count as delivered.
                _name(close.taken, self._progress.held()[:RANGES_PER_GROUP_MAX], HELD_MESSAGES_MAX)
        return ranges + acks

    def _fill_nacks(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._nacks.named and not self._named_asked:
            # The response to the open request does not confirm these nacks. The broker responds to an empty
            # acknowledgement once everything before it is stored.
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
        if self._stores_delays:
            nack.request_id = self._request(self._on_nack_response)
            nack.delay_ms = group.delay_ms(self._loop.time())
            self._nacks.sent(nack.request_id, group)
        else:
            # No response is needed, because the broker takes back all messages from a consumer that disconnects.
            group.end()
        return len(group.ranges)

    def _fill_ack(self, request: broker_pb2.ConsumeRequest) -> int:
        request_id = self._request(self._on_ack_response)
        group = self._acks.take(request_id)
        if self._acks.are_late:
            self._consumer.acknowledged_late(self)
        ack = request.acks.add(
            handle=self._number,
            request_id=request_id,
            floor=group.floor,
            seeks=self._progress.times_sought,
            positions=self._positions,
        )
        for start, end in group.ranges:
            ack.ranges.add(start=start, end=end)
        return len(group.ranges) + 1

    def _request(self, answered: Callable[[broker_pb2.AckResult], None]) -> int:
        assert self._stream is not None
        return self._stream.request(self._number, answered)

    # --- responses ---

    def _on_nack_response(self, result: broker_pb2.AckResult) -> None:
        refused = BrokerError.of(result.error) if result.HasField("error") else None
        if refused is not None and not refused.final:
            # The nack group stays unconfirmed, and the next open request lists it.
            self._reopen(refused)
        elif (group := self._nacks.answered(result.request_id)) is not None:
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

    def _on_ack_response(self, result: broker_pb2.AckResult) -> None:
        group = self._acks.in_flight(result.request_id)
        if group is None:
            return
        if result.HasField("error") and not (refused := BrokerError.of(result.error)).final:
            # The ack group stays in flight, and is sent again after the shard is reopened.
            self._reopen(refused)
            return
        self._acks.answered(result.request_id)
        if result.HasField("error"):
            self._end(group, refused.public())
        else:
            self._progressed()
            self._progress.acked(group)
            if group.floor:
                self._consumer.acknowledged(self, group.floor)
            self._end(group, None)
            self.release_if_done()
        if self._acks.queued:
            self.wake()

    def _sought(self, seek: Seek, result: broker_pb2.AckResult) -> None:
        if seek.ended or seek.request_id != result.request_id:
            return
        if not result.HasField("error"):
            self._progressed()
            seek.layout_epoch, seek.times_sought = result.layout_epoch, result.seeks
            self._positions = result.positions
            if self._progress.seeked(seek, result.next_offset, result.cursor_epoch, result.seeks):
                self._open_again("deliveries arrived before the response to a seek")
            seek.end()
            self.release_if_done()
            return
        refused = BrokerError.of(result.error)
        if refused.final:
            self._progress.seek_failed(seek)
            seek.end(refused.public())
        # Messages that were dropped for the seek are redelivered when the shard is reopened.
        self._reopen(unavailable(f"a seek was refused: {refused.message}"))

    def _finished(self, result: broker_pb2.AckResult) -> None:
        if self._finish is not None and self._finish_id == result.request_id:
            refused = BrokerError.of(result.error) if result.HasField("error") else None
            if refused is None and self._acks:
                # The shard was released before the acknowledgements arrived, so the broker dropped them and had nothing
                # to close.
                refused = unavailable("acknowledgements were not confirmed before their handle was closed")
            if refused is not None and not refused.final:
                # Unconfirmed acknowledgements are sent to the next owner, followed by a new close request.
                self._reopen(refused)
            else:
                if refused is None:
                    self._end_nacks()
                self._finish.end(None if refused is None else refused.public())

    def _end(self, completion: Completion, error: MagnetarError | None) -> None:
        completion.end(error)
        # A failed nack is not reported, because its messages are redelivered in any case.
        if error is not None and not completion.listened and not isinstance(completion, NackGroup):
            self._consumer.request_failed(error)

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        match notice.WhichOneof("notice"):
            case "active" if not notice.active:
                self._end_release()
                self._forget(self._progress.stood_by())
            case "release_within_ms":
                self._asked_to_release(notice.release_within_ms / 1000)
            case "sought":
                self._positions = notice.positions
                self._forget(self._progress.sought(notice.sought, notice.seeks))
                self.release_if_done()
            case "end_of_shard" if self._progress.is_moving:
                return
        super().noticed(notice)

    def _end_of_shard(self, offset: int, seeks: int) -> TakenEnd:
        """Only a stream's active consumer learns of the shard's end before everything is durably acknowledged."""
        position = self._progress
        if offset and isinstance(position, StreamPosition) and self.is_active:
            return TakenEnd(offset, seeks, drained=False, acknowledged=position.floor >= offset)
        return TakenEnd(offset, seeks, drained=True)

    def _forget(self, void: Void) -> None:
        super()._forget(void)
        if void is Void.BUFFERED and self._consumer.assignment is not None:
            self._leave_to_others()
        if void is not Void.ALL:
            return
        # If the nacks were sent now, they would apply to messages that are delivered after the seek.
        self._end_nacks()
        self._consumer.fetcher_moved(self)

    # --- handing a shard over to another consumer ---

    def _asked_to_release(self, within_s: float) -> None:
        """Closes the handle once the application is done with the shard, or after `within_s`, and reopens as
        standby."""
        if self._release_ends is None and isinstance(self._progress, StreamPosition):
            self._withdraw()
            self._release_ends = self._loop.call_later(within_s, self._released)
            self.release_if_done()

    def _withdraw(self) -> None:
        """Stops giving the application the messages that have arrived from this shard."""
        if isinstance(self._progress, StreamPosition):
            self._shard_end = None
            self._consumer.withdraw(self)
            self._progress.withdraw()

    def release_if_done(self) -> None:
        position = self._progress
        if self._release_ends is None or not isinstance(position, StreamPosition):
            return
        if position.is_acknowledged and self._consumer.may_release(self.shard_id):
            self._released()

    def _released(self) -> None:
        if self._finish is None:
            self._end_release()
            self._open_again("another consumer gets the shard")

    def _end_release(self) -> None:
        """Ends a requested release, because the handle is about to be closed or another consumer is active."""
        if self._forget_release():
            self._is_active = False
            self._leave_to_others()

    def _forget_release(self) -> bool:
        """Cancels the release timer. Returns whether the consumer had been asked to release the shard."""
        if self._release_ends is None:
            return False
        self._release_ends.cancel()
        self._release_ends = None
        return True

    def _leave_to_others(self) -> None:
        """Leaves unacknowledged messages to be redelivered to whichever consumer gets the shard next."""
        if isinstance(self._progress, StreamPosition):
            self._progress.give_up()

    # --- ancestors ---

    def follow(self, seeks: int | None) -> None:
        """Reopens the shard because the application has taken all ancestors to their ends under this seek count.

        If `seeks` is None, an ancestor is unfinished again. The shard then waits, and so do its buffered messages.
        """
        self._followed = seeks
        if seeks is None:
            self._withdraw()
        self._open_again("the parent shards are consumed" if seeks is not None else "blocked by parent shards")

    def _open_again(self, why: str) -> None:
        """Reopens the shard at its current owner."""
        if self._stream is not None:
            self._reopen(BrokerError(NOT_OWNER, why, owner=self._stream.address))

    # --- the connection ---

    def _open(self, stream: ConsumeStream) -> int:
        self._stores_delays = DELIVERY in stream.features
        if not self._stores_delays and self._consumer.start_of(self).HasField("shards"):
            # Older brokers would start the subscription at the end of the shard.
            raise BrokerError(
                REFUSED,
                "a subscription cannot start at a message id while the cluster can still be downgraded: run "
                "`magnetar cluster level --raise` first, or start it at a time",
            )
        self._is_stopped = False
        self._named_asked = False
        if not self._stores_delays:
            self._end_nacks()
        return super()._open(stream)

    def _end_nacks(self) -> None:
        for group in self._nacks.take_all():
            group.end()

    def _lost(self) -> None:
        # Another consumer may get the messages that this application has not taken.
        self._shard_end = None
        # The application continues with the messages that it has. The shard's next owner will request the release
        # again.
        self._forget_release()
        super()._lost()
        self._finish_id = 0
        self._acks.lost()
        for seek in self._progress.seeks:
            seek.request_id = 0
        self._finish_if_idle()

    def _waiting(self) -> bool:
        return super()._waiting() or bool(self._acks) or bool(self._nacks) or bool(self._progress.seeks)

    def _timed_out(self, refused: BrokerError) -> None:
        """Fails the requests that callers are waiting for. Acknowledgements and nacks are still sent again."""
        error = self._not_reached(refused)
        self._acks.close()
        seeks = list(self._progress.seeks)
        for seek in seeks:
            self._progress.seek_failed(seek)
        requests: list[Completion] = [*self._acks.groups(), *self._nacks.name_all(), *seeks]
        awaited = [request for request in requests if request.listened and not request.ended]
        for request in awaited:
            request.end(
                ClusterUnavailable(
                    f"an acknowledgement or seek was not confirmed, so it may or may not be durable: {error}"
                )
            )
        if not awaited:
            self._consumer.fetcher_unreachable(self, error)
        self._reopen(unavailable("the client's timeout has passed"))
        self._finish_if_idle()

    def _give_up(self) -> list[Completion]:
        """Removes and returns all unconfirmed requests. The caller completes them."""
        seeks = list(self._progress.seeks)
        for seek in seeks:
            self._progress.seek_failed(seek)
        return [*self._acks.take_all(), *self._nacks.take_all(), *seeks]

    def _close(self, stream: ConsumeStream, *, opens_again: bool) -> None:
        if self._finish_id:
            stream.remove(self._number)
        else:
            super()._close(stream, opens_again=opens_again)

    # --- shutdown ---

    def _failed(self, refused: BrokerError) -> None:
        self._end_all(refused.public())
        super()._failed(refused)

    def abandon(self) -> None:
        super().abandon()
        self._end_all(
            ClusterUnavailable("the consumer was closed before this was confirmed: it may or may not be durable")
        )

    def retire(self, *, may_come_back: bool = False) -> None:
        error = None
        if may_come_back:
            error = ClusterUnavailable(
                "a broker reports that the topic was recreated, so this request may or may not be durable "
                f"(topic=`{self.topic}`)"
            )
        for completion in self._give_up():
            completion.end(error)  # Only waiting callers see the error. Unconfirmed messages are redelivered.
        self._end_all(error)
        super().retire()

    def _end_all(self, error: MagnetarError | None) -> None:
        """Completes all unconfirmed requests, because no more responses will arrive."""
        for completion in self._give_up():
            self._end(completion, error)
        if not self._dead:
            self._dead, self._end_error = True, error
        self._finish_if_idle()

    def _finish_if_idle(self) -> None:
        # Messages that were only buffered are redelivered in any case, so their release need not be confirmed.
        is_idle = not self._acks and not any(group.counted for group in self._nacks.groups())
        if self._finish is not None and is_idle and (self._dead or not self._is_open):
            self._finish.end()


def _name(where: Any, ranges: Iterable[OffsetRange], capacity: int) -> int:
    """Adds ranges to a repeated field, up to `capacity` messages. Returns the remaining capacity."""
    for start, end in ranges:
        if capacity <= 0:
            break
        where.add(start=start, end=min(end, start + capacity))
        capacity -= end - start
    return capacity


def nothing_to_do() -> Completion:
    """Returns an ended completion, for an operation that was already done or that a seek made void."""
    done = Completion()
    done.end()
    return done
