"""The fetcher for a stream subscription, which has one active consumer per shard and cumulative acknowledgements."""

import asyncio
import logging
from functools import partial

from magnetar.client._core.acks import AckGroup
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.ancestors import TakenEnd
from magnetar.client._fetcher.held_acks import HELD_MAX, HeldAcks
from magnetar.client._fetcher.progress import StreamPosition, Void
from magnetar.client._fetcher.shard_fetcher import FetcherOwner
from magnetar.client._fetcher.stream_member import StreamMember
from magnetar.client._fetcher.subscription_fetcher import (
    SubscriptionFetcher,
    nothing_to_do,
)
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, MagnetarError, TransactionAborted
from magnetar.client.message import MessageBatch
from magnetar.client.message_id import MessageId, cursor_version_of, generation_of
from magnetar.v1 import broker_pb2

log = logging.getLogger("magnetar.client")


class StreamFetcher(SubscriptionFetcher):
    """Fetches one shard of a stream, and hands the shard over when the broker assigns it to another consumer."""

    _progress: StreamPosition

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        messages: int,
        bytes_: int,
        member: StreamMember,
    ) -> None:
        super().__init__(cluster, topic, location, owner, StreamPosition(), messages=messages, bytes_=bytes_)
        self._member = member
        self._release_ends: asyncio.TimerHandle | None = None
        """The deadline timer for releasing the shard, set while another consumer waits for it."""
        self._ambiguous_end = 0
        """The end of the offsets that the application received before it started over."""
        self.held = HeldAcks()
        self._waiting_for_this: set[StreamFetcher] = set()
        """The fetchers whose held acknowledgements wait for this shard: this one, and those of its descendants."""
        self._stall_check: asyncio.TimerHandle | None = None
        self._restart_generation = 0
        """The generation that began when a transaction last failed."""

    def _set_positions(self, positions: int) -> None:
        before = self.cursor_version
        super()._set_positions(positions)
        if self.cursor_version != before:
            self._ambiguous_end = self._progress.given_max

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        position = self._progress
        if batch.generation == position.generation:
            self.held.received(position.received, batch.offsets, position.first_unacknowledged)
        super().took(batch, start, stop)

    def refuse_if_ambiguous(self, offset: int) -> None:
        """Raises InvalidArgument for an acknowledgement by position that may be meant for an earlier delivery."""
        if offset < min(self._ambiguous_end, self._progress.given):
            raise InvalidArgument(
                "the message was received both before and after a seek or a failed transaction, and this id does not "
                "say which delivery was handled: store message.id.receipt instead of str(message.id) "
                f"(topic=`{self.topic}` subscription=`{self._core.subscription}` id=`{self.shard_id}:{offset}`)"
            )

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        if not self._progress.ack(batch, index):
            return nothing_to_do()
        return self._raised() if self._waiting_for_this else self._queued()

    def ack_batch(self, batch: MessageBatch) -> Completion:
        return self.ack(batch, len(batch) - 1)

    def ack_up_to(self, offset: int) -> Completion:
        self._check_received(offset)
        return self._raised() if self._progress.ack_up_to(offset) else nothing_to_do()

    def _check_received(self, offset: int) -> None:
        if offset >= self._progress.given_max:
            raise InvalidArgument(
                "this consumer has not received the message: use seek(After(id)) to move the subscription past it "
                f"(topic=`{self.topic}` id=`{self.shard_id}:{offset}`)"
            )

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        raise InvalidArgument("a stream consumer has no nack: call seek(message.id) to receive the message again")

    def release(self, batch: MessageBatch) -> None:
        self._progress.withhold(batch)

    def acknowledge_end(self, offset: int) -> Completion:
        self._progress.raise_floor(offset)
        return self._raised()

    def follow(self, seeks: int | None) -> None:
        super().follow(seeks)
        if seeks is None:
            self._progress.note_repetition()  # Older messages of the same keys will be delivered again.

    def follow_at_next_open(self, seeks: int) -> None:
        """Like `follow`, for a shard that is about to be reopened anyway."""
        self._followed = seeks

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        ranges = super()._request_open(request, number)
        request.open[-1].started_us, request.open[-1].release_timeout_ms = self._member
        return ranges

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        match notice.WhichOneof("notice"):
            case "active" if not notice.active:
                self._end_release()
            case "release_within_ms":
                self._asked_to_release(notice.release_within_ms / 1000)
        super().noticed(notice)

    def _end_of_shard(self, offset: int, seeks: int) -> TakenEnd:
        """Describes the end of a sealed shard.

        A standby consumer learns of the end only after all messages are durably acknowledged. The active consumer
        learns of it earlier, so it cannot assume that the shard is fully consumed.
        """
        position = self._progress
        if offset and self.is_active:
            return TakenEnd(offset, seeks, fully_consumed=False, acknowledged=position.floor >= offset)
        return TakenEnd(offset, seeks, fully_consumed=True)

    def _forget(self, void: Void) -> None:
        super()._forget(void)
        if void is Void.ALL:
            self._drop_held(None)
        if void is Void.ALL and self._deferred is not None:
            deferred, self._deferred = self._deferred, AckGroup()
            deferred.end()  # These acknowledgements are void, like all others from before a seek.
        if void is Void.BUFFERED and self._core.assignment is not None:
            self._leave_to_others()

    def _lost(self) -> None:
        # The connection is lost, so forget the request to release the shard. The application continues with the
        # messages that it has, and the broker repeats the request after the shard is reopened.
        self._forget_release()
        super()._lost()

    # --- acknowledgements that do not cover earlier messages ---

    def ack_only(self, first: int, last: int) -> Completion:
        """Acknowledges the received messages from `first` to `last`, once all earlier ones are acknowledged.

        Raises:
            InvalidArgument: The messages were never received, or too many acknowledgements wait.
        """
        self._check_received(last)
        if last >= self._progress.given:
            return nothing_to_do()
        if self._dead or (first <= self._first_unfinished and self._unfinished_ancestor() is None):
            self._progress.raise_floor(max(last + 1, self._progress.first_unacknowledged))
            return self._raised()
        if len(self.held) >= HELD_MAX:
            raise InvalidArgument(self._why_held(f"{HELD_MAX:,} acknowledgements wait"))
        completion = self.held.add(first, last + 1)
        self._send_held()
        if self._stall_check is None:
            self._check_stall(None)
        return completion

    @property
    def _floor(self) -> int:
        """The offset below which the application or another consumer has acknowledged everything."""
        return max(self._progress.first_unacknowledged, self._progress.floor)

    @property
    def _first_unfinished(self) -> int:
        return self.held.next_message(self._floor)

    def _unfinished_ancestor(self) -> StreamFetcher | None:
        return next((one for one in self.unfinished_ancestors() if one._floor < one.received_end), None)

    def _raised(self) -> Completion:
        """Like `_queued`, and also sends the held acknowledgements that the new floor allows."""
        queued = self._queued()
        self._wake_held()
        return queued

    def _wake_held(self) -> None:
        waiting, self._waiting_for_this = self._waiting_for_this, set()
        for fetcher in waiting:
            fetcher._send_held()

    def _send_held(self) -> None:
        if not self.held:
            return
        self._waiting_for_this.add(self)
        if (ancestor := self._unfinished_ancestor()) is not None:
            ancestor._waiting_for_this.add(self)
            return
        floor, ready = self.held.take_ready(self._floor)
        if ready:
            sent = self.acknowledge_end(floor)
            sent.listen(partial(self._end_held, ready, sent))

    def _end_held(self, held: list[Completion], sent: Completion) -> None:
        for completion in held:
            if isinstance(sent.error, ClusterUnavailable):
                completion.end(sent.error)  # The request is sent again, so only waiting callers see the error.
            else:
                self._end(completion, sent.error)

    def _drop_held(self, error: MagnetarError | None) -> None:
        if self._stall_check is not None:
            self._stall_check.cancel()
            self._stall_check = None
        for completion in self.held.take_all():
            self._end(completion, error)

    def _check_stall(self, before: tuple[int, int] | None) -> None:
        """Warns once if held acknowledgements have waited for the same message for the length of the timeout."""
        first = self._unfinished_ancestor() or self
        if not self.held:
            self._stall_check = None
        elif (now := (first.shard_id, first._first_unfinished)) == before:
            log.warning("%s", self._why_held("acknowledgements wait"))
        else:
            self._stall_check = self._loop.call_later(self._cluster.timeout_s, self._check_stall, now)

    def _why_held(self, problem: str) -> str:
        first = self._unfinished_ancestor() or self
        return (
            f"{problem} for an earlier message, because several threads or tasks use this consumer: acknowledge every "
            "message, or call ack_up_to if all earlier ones are handled "
            f"(topic=`{self.topic}` subscription=`{self._core.subscription}` "
            f"id=`{first.shard_id}:{first._first_unfinished}`)"
        )

    def finish(self) -> Completion:
        self._send_held()
        if self.held:
            problem = "the consumer was closed while acknowledgements waited"
            self._drop_held(InvalidArgument(self._why_held(problem)))
        return super().finish()

    def _end_all(self, error: MagnetarError | None) -> None:
        self._drop_held(error)
        super()._end_all(error)

    # --- transactions ---

    @property
    def first_unacknowledged(self) -> int:
        """The offset from which the application has not acknowledged the messages that it received."""
        return self._progress.first_unacknowledged

    @property
    def received_end(self) -> int:
        return self._progress.given

    def is_ack_cumulative(self) -> bool:
        """Returns whether an acknowledgement by the calling thread or task covers the earlier messages."""
        assignment = self._core.assignment
        return self._core.receivers.is_cumulative(is_callback=assignment is not None and assignment.is_calling_this)

    @property
    def has_repeated(self) -> bool:
        return self._progress.has_repeated

    def unfinished_ancestors(self) -> list[StreamFetcher]:
        """Returns the fetchers of the ancestors that an acknowledgement in this shard covers."""
        found = self._consumer.unfinished_ancestors(self, self._progress.times_sought)
        return [ancestor for ancestor in found if isinstance(ancestor, StreamFetcher)]

    def defer_acks(self) -> bool:
        """Holds back later acknowledgements, which would also cover a transaction's messages.

        Returns False if another transaction already does so.
        """
        if self._deferred is not None:
            return False
        self._acks.close()
        self._deferred = AckGroup()
        return True

    def resume_acks(self, *, keep: bool) -> None:
        """Sends or drops the acknowledgements that waited for a transaction."""
        deferred, self._deferred = self._deferred, None
        if deferred is None or not deferred.floor:
            return
        if keep:
            sent = self.acknowledge_end(deferred.floor)
            sent.listen(lambda: self._end(deferred, sent.error))
        else:
            deferred.end(TransactionAborted("an earlier transaction failed, so the messages are delivered again"))

    def precedes_restart(self, id: MessageId) -> bool:
        """Returns whether the id is known to come from a delivery that a failed transaction has made void."""
        if not self._restart_generation or (generation := generation_of(id)) is None:
            return False
        # A generation that this fetcher has not reached comes from an earlier consumer.
        is_current = self._restart_generation <= generation <= self.generation
        return not is_current and cursor_version_of(id) == self.cursor_version

    def start_over(self) -> None:
        """Delivers again everything that is not acknowledged, because a transaction has failed."""
        if not self._dead and self._finish is None and not self._progress.is_moving:
            self._ambiguous_end = self._progress.given_max
            self._forget(self._progress.start_over())
            self._restart_generation = self.generation
            self._open_again("a transaction has failed")

    # --- handing a shard over to another consumer ---

    def _asked_to_release(self, within_s: float) -> None:
        """Closes the handle once the application is done with the shard, or after `within_s`, and reopens as
        standby."""
        if self._release_ends is None:
            self._withdraw()
            self._release_ends = self._loop.call_later(within_s, self._released)
            self._hurry()
            self.release_if_done()

    @property
    def _may_defer(self) -> bool:
        return self._release_ends is None and super()._may_defer

    def _withdraw(self) -> None:
        """Stops giving the application the messages that have arrived from this shard."""
        self._shard_end = None
        self._core.withdraw(self)
        self._progress.withdraw()

    def release_if_done(self) -> None:
        position = self._progress
        if self._release_ends is None:
            return
        if position.is_acknowledged and self._core.may_release(self.shard_id):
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
        self._progress.give_up()
