"""The fetcher for a stream subscription, which has one active consumer per shard and cumulative acknowledgements."""

import asyncio
import logging

from magnetar.client._core.acks import AckGroup
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.ancestors import TakenEnd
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
from magnetar.client.errors import InvalidArgument, TransactionAborted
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
        """The end of the offsets that the application received before it started over, or 0 after the warning."""
        self._has_warned = False
        self._restart_generation = 0
        """The generation that began when a transaction last failed."""

    def _set_positions(self, positions: int) -> None:
        before = self.cursor_version
        super()._set_positions(positions)
        if self.cursor_version != before:
            self._ambiguous_end = self._progress.given_max

    def warn_if_ambiguous(self, offset: int) -> None:
        """Warns about an acknowledgement by position that may be meant for an earlier delivery."""
        if offset < min(self._ambiguous_end, self._progress.given):
            self._ambiguous_end, self._has_warned = 0, True
            log.warning(
                "this id may be from before a seek or a failed transaction, but it acknowledges the messages that were "
                "received again: store message.id.receipt instead of str(message.id) "
                "(topic=`%s` subscription=`%s` id=`%s:%s`)",
                self.topic, self._core.subscription, self.shard_id, offset,
            )  # fmt: skip

    def ack_up_to(self, offset: int) -> Completion:
        position = self._progress
        if offset >= position.given_max:
            raise InvalidArgument(
                "this consumer has not received the message: use seek(After(id)) to move the subscription past it "
                f"(topic=`{self.topic}` id=`{self.shard_id}:{offset}`)"
            )
        return self._queued() if position.ack_up_to(offset) else nothing_to_do()

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        raise InvalidArgument("a stream consumer has no nack: call seek(message.id) to receive the message again")

    def release(self, batch: MessageBatch) -> None:
        self._progress.withhold(batch)

    def acknowledge_end(self, offset: int) -> Completion:
        self._progress.raise_floor(offset)
        return self._queued()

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

    # --- transactions ---

    @property
    def first_unacknowledged(self) -> int:
        """The offset from which the application has not acknowledged the messages that it received."""
        return self._progress.first_unacknowledged

    @property
    def received_end(self) -> int:
        return self._progress.given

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
            if not self._has_warned:  # Transactions can fail often, and one warning is enough.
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
