"""The base class of stream and queue fetchers. It sends acknowledgements, seeks and the close request.

Unconfirmed requests are sent again, in order, after a reconnect. `progress.py` decides how they affect deliveries.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from magnetar.client._core.acks import RANGES_PER_GROUP_MAX, AckGroup, OffsetRange
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.progress import QueueHoldings, Seek, StreamPosition, Void
from magnetar.client._fetcher.shard_fetcher import FetcherOwner, ShardFetcher
from magnetar.client._transport.broker_error import NOT_OWNER, BrokerError, unavailable
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import ClusterUnavailable, MagnetarError, TransactionConflict
from magnetar.client.message import MessageBatch
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire.cursor_version import cursor_version
from magnetar.wire.filters import filter_from_messages, filter_to_messages

HELD_MESSAGES_MAX = 50_000
"""Maximum number of held messages that are listed when a queue is reopened.

Brokers reject longer lists. Messages that are not listed may be delivered twice.
"""

DEFERRING_TIMEOUT_S_MIN = 1.0
"""With a shorter timeout, a client could mistake a deferred confirmation for an outage."""


class HoldRequest(Completion):
    """A transaction's request to hold messages until it ends. It completes when the hold is durable.

    Attributes:
        seeks: The subscription's number of seeks when the application received the messages.
        positions: Like `seeks`, but includes the seeks of this shard alone.
        request_id: The ID under which the request was last sent, or 0 if it has to be sent.
    """

    __slots__ = ("positions", "ranges", "request_id", "seeks", "tag")

    def __init__(self, tag: bytes, ranges: Sequence[OffsetRange], seeks: int, positions: int) -> None:
        super().__init__()
        self.tag = tag
        self.ranges = ranges
        self.seeks = seeks
        self.positions = positions
        self.request_id = 0


class SubscriptionFetcher(ShardFetcher):
    """Fetches one shard for a subscription."""

    _progress: StreamPosition | QueueHoldings

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        progress: StreamPosition | QueueHoldings,
        *,
        messages: int,
        bytes_: int,
    ) -> None:
        super().__init__(cluster, topic, location, owner, progress, messages=messages, bytes_=bytes_)
        self._acks = self._progress.acks
        self._finish: Completion | None = None
        self._finish_id = 0
        self._dead = False
        self._end_error: MagnetarError | None = None
        """The error for acknowledgements that are made after the fetcher has ended.

        None if such acknowledgements succeed, because the shard was deleted and its messages are not needed.
        """
        self._subscription_id = 0
        self._positions = 0
        """The number of seeks that the shard's cursor has had."""
        self._followed: int | None = None
        """The subscription's seek count when the application finished all ancestor shards, or None if it has not."""
        self._sent_first = 0
        """The number of acknowledgements in ancestors that must complete before this shard sends its own."""
        self._is_ancestor_late = False
        """Whether one of the ancestors' acknowledgements timed out and may not be durable."""
        self._is_hurried = False
        """Whether the broker has to be told that somebody now waits for the deferrable acknowledgements."""
        self._holds: list[HoldRequest] = []
        self._deferred: AckGroup | None = None
        """While a transaction acknowledges messages of a stream: the ordinary acknowledgements that wait for it."""

    # --- calls from the application ---

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        return self._queued() if self._progress.ack(batch, index) else nothing_to_do()

    def ack_batch(self, batch: MessageBatch) -> Completion:
        return self._queued() if self._progress.ack_batch(batch) else nothing_to_do()

    @abstractmethod
    def ack_up_to(self, offset: int) -> Completion:
        """Acknowledges a stream up to and including the message at this offset. Raises InvalidArgument."""

    def _queued(self) -> Completion:
        """Returns the open ack group. The first acknowledgement in a group wakes the connection's writer."""
        group = self._acks.open
        if not group.announced:
            if self._dead:
                self._acks.take_all()
                group.end(self._end_error)
                return group
            if (deferred := self._deferred) is not None:
                deferred.floor, group.floor = max(deferred.floor, group.floor), 0
                return deferred
            group.announced = True
            self._acknowledge_ancestors()
            self._expect_progress()
            self.wake()
        return group

    def _acknowledge_ancestors(self) -> None:
        for first in self._consumer.acknowledge_ancestors(self, self._progress.times_sought):
            self._sent_first += 1
            # A completion that has already ended comes from a fetcher that has stopped. Its result is final, because a
            # retry would get the same result.
            first.listen(partial(self._on_ancestor_response, first, is_final=first.ended))

    def _on_ancestor_response(self, first: Completion, *, is_final: bool) -> None:
        self._sent_first -= 1
        if isinstance(first.error, ClusterUnavailable) and not is_final:
            self._is_ancestor_late = True
        elif first.error is not None:
            # An ancestor's acknowledgement failed, so fail this shard's too. Otherwise newer messages of a key could be
            # durably acknowledged while older ones are not.
            for group in self._acks.take_all():
                self._end(group, first.error)
        # The acknowledgements of all ancestors are retried together. A separate retry after each one's timeout would
        # multiply the waits in an outage.
        if self._is_ancestor_late and not self._sent_first:
            self._is_ancestor_late = False
            if self._acks:
                self._acknowledge_ancestors()
        self.wake()

    def acknowledge_end(self, offset: int) -> Completion:
        """Acknowledges everything in the shard, which ends at `offset`."""
        self._acks.open.floor = offset
        return self._queued()

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        self._acks.start_over()
        if opened.subscription_id:
            is_another = opened.subscription_id != self._subscription_id
            if self._subscription_id and (is_another or opened.positions > self._positions):
                self._progress.was_sought()
            self._subscription_id = opened.subscription_id
        self._set_positions(opened.positions if opened.subscription_id else self._positions)
        if opened.HasField("other_filter"):
            self._core.note_other_filter(self.topic, filter_from_messages(opened.other_filter.where))
        super().opened(opened)

    def _set_positions(self, positions: int) -> None:
        assert self._stream is not None
        self._positions = positions
        self.cursor_version = cursor_version(
            self._stream.cluster, self._core.subscription, self._subscription_id, positions
        )

    def acks_ended(self) -> list[Completion]:
        """Returns the completions that end when all acknowledgements so far are confirmed."""
        groups = self._acks.groups()
        for group in groups:
            group.hurry()
        return list(groups)

    def _hurry(self) -> None:
        if self._acks.has_deferrable:
            self._is_hurried = True
            self.wake()

    def _hurry_from_any_thread(self) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self._hurry)

    @property
    def _may_defer(self) -> bool:
        """Whether the fetcher itself can do without prompt confirmations."""
        return self._cluster.timeout_s >= DEFERRING_TIMEOUT_S_MIN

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

    # --- transactions ---

    @property
    def seek_counts(self) -> tuple[int, int]:
        """The `seeks` and `positions` of a `HoldRequest` for the messages that the application has now."""
        return max(0, self._progress.times_sought), self._positions

    def hold(self, request: HoldRequest) -> None:
        """Sends the request, and sends it again after each reconnect until it ends or is dropped."""
        self._holds.append(request)
        if self._dead or self._finish is not None:
            self._fail_holds("the consumer or its shard is gone")
        self.wake()

    def drop_hold(self, request: HoldRequest) -> None:
        if request in self._holds:
            self._holds.remove(request)

    def _fail_holds(self, problem: str) -> None:
        holds, self._holds = self._holds, []
        for request in holds:
            request.end(
                TransactionConflict(
                    f"the transaction was aborted, because {problem} (topic=`{self.topic}` shard=`{self.shard_id}`)"
                )
            )

    def _fill_holds(self, request: broker_pb2.ConsumeRequest) -> int:
        ranges = 0
        for hold in [hold for hold in self._holds if not hold.request_id and not self._finish_id]:
            if ranges >= RANGES_PER_GROUP_MAX:
                self.wake()
                break
            hold.request_id = self._request(partial(self._on_hold_response, hold))
            ack = request.acks.add(
                handle=self._number,
                request_id=hold.request_id,
                tag=hold.tag,
                seeks=hold.seeks,
                positions=hold.positions,
            )
            for start, end in hold.ranges:
                ack.ranges.add(start=start, end=end)
            ranges += len(hold.ranges)
        return ranges

    def _on_hold_response(self, hold: HoldRequest, result: broker_pb2.AckResult) -> None:
        refused = BrokerError.of(result.error) if result.HasField("error") else None
        if refused is not None and not refused.final:
            self._reopen(refused)
        else:
            self.drop_hold(hold)
            hold.end(None if refused is None else refused.public())

    # --- requests ---

    @property
    def _understands_stop(self) -> bool:
        return True

    def _may_read(self) -> bool:
        return not self._consumer.awaits_pause

    @property
    def _opens_with_credit(self) -> bool:
        """Whether to send credit with the open request.

        This saves a round trip when the application has finished the ancestors and is waiting for this shard.
        """
        return self._followed is not None and not (self._is_active or self._acks or self._progress.seeks)

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        consumer = self._consumer
        kind = metadata_pb2.SUBSCRIPTION_TYPE_QUEUE if self.individual else metadata_pb2.SUBSCRIPTION_TYPE_STREAM
        request.open.add(
            handle=number,
            topic=self.topic,
            shard_id=self.shard_id,
            subscription=self._core.subscription,
            type=kind,
            key_ordered=self._core.key_ordered and not self._core.inherits_key_order,
            inherits_key_order=self._core.inherits_key_order,
            start=consumer.start_of(self),
            consumer=consumer.consumer_name,
            followed=self._followed,
            stands_by=self.opened_once and not self._is_active,
            subscription_id=self._subscription_id,
            positions=self._positions,
            local=self._core.is_local,
            where=filter_to_messages(self._core.where),
        )
        return 0

    def _fill_more(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._is_hurried and not self._finish_id:
            self._is_hurried = False
            request.acks.add(handle=self._number, request_id=self._request(lambda _: None))
        if self._sent_first:
            return 0
        acks = 0
        while self._acks.queued and acks < RANGES_PER_GROUP_MAX:
            acks += self._fill_ack(request)
        if self._acks.unsent:
            if self._acks.queued:
                self.wake()
            return acks
        if self._holds:
            acks += self._fill_holds(request)
        # Send seeks after the acknowledgements of earlier messages. An acknowledgement that arrived after a seek would
        # undo the seek.
        for seek in self._progress.seeks:
            if not seek.request_id:
                seek.request_id = self._request(partial(self._sought, seek))
                request.seeks.add(
                    handle=self._number, request_id=seek.request_id, position=seek.position, mark=seek.mark
                )
        if self._finish is not None and not self._finish_id:
            self._fill_close(request)
        return acks

    def _fill_close(self, request: broker_pb2.ConsumeRequest) -> None:
        self._finish_id = self._request(self._finished)
        close = request.close.add(handle=self._number, request_id=self._finish_id)
        # The application received these messages, so they count as delivered.
        add_ranges(close.taken, self._progress.held()[:RANGES_PER_GROUP_MAX], HELD_MESSAGES_MAX)

    def _fill_ack(self, request: broker_pb2.ConsumeRequest) -> int:
        request_id = self._request(self._on_ack_response)
        group = self._acks.take(request_id)
        if self._acks.are_late:
            self._core.receivers.is_shared = True  # The loop collects the results of a pool as they come.
            self._consumer.acknowledged_late(self)
        ack = request.acks.add(
            handle=self._number,
            request_id=request_id,
            floor=group.floor,
            seeks=self._progress.times_sought,
            positions=self._positions,
            deferrable=self._may_defer and self._acks.defer(request_id, self._hurry_from_any_thread),
        )
        for start, end in group.ranges:
            ack.ranges.add(start=start, end=end)
        return len(group.ranges) + 1

    def _request(self, on_response: Callable[[broker_pb2.AckResult], None]) -> int:
        assert self._stream is not None
        return self._stream.request(self._number, on_response)

    # --- responses ---

    def _on_ack_response(self, result: broker_pb2.AckResult) -> None:
        group = self._acks.in_flight(result.request_id)
        if group is None:
            return
        if result.HasField("error") and not (refused := BrokerError.of(result.error)).final:
            # The ack group stays in flight, and is sent again after the shard is reopened.
            self._reopen(refused)
            return
        self._acks.on_response(result.request_id)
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
            self._set_positions(result.positions)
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
                # The broker gave up the shard before the acknowledgements arrived, and dropped them. It still confirms
                # the close request, because the handle no longer exists.
                refused = unavailable("acknowledgements were not confirmed before their handle was closed")
            if refused is not None and not refused.final:
                # Unconfirmed acknowledgements are sent to the next owner, followed by a new close request.
                self._reopen(refused)
            else:
                if refused is None:
                    self._handle_closed()
                self._finish.end(None if refused is None else refused.public())

    def _end(self, completion: Completion, error: MagnetarError | None) -> None:
        completion.end(error)
        if error is not None and not completion.listened:
            self._consumer.request_failed(error)

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        match notice.WhichOneof("notice"):
            case "active" if not notice.active:
                self._forget(self._progress.stood_by())
            case "sought":
                self._set_positions(notice.positions)
                self._forget(self._progress.sought(notice.sought, notice.seeks))
                self.release_if_done()
            case "end_of_shard" if self._progress.is_moving:
                return
        super().noticed(notice)

    def _forget(self, void: Void) -> None:
        super()._forget(void)
        if void is Void.ALL:
            self._fail_holds("the consumer started over after it received a message")
            self._consumer.fetcher_moved(self)

    # --- hooks ---

    def release_if_done(self) -> None:
        """Hands the shard over if another consumer of a stream waits for it and the application is done with it."""

    def _withdraw(self) -> None:
        """Stops giving the application the messages of a stream that have arrived from this shard."""

    def _handle_closed(self) -> None:
        """Called when the broker has confirmed the close request."""

    def _resent_requests(self) -> list[Completion]:
        """Returns the unconfirmed requests that are sent again after a timeout."""
        return list(self._acks.groups())

    def _is_idle(self) -> bool:
        """Returns whether no request has to be confirmed before the fetcher finishes."""
        return not self._acks

    # --- ancestors ---

    def follow(self, seeks: int | None) -> None:
        """Reopens the shard as followed or as not followed (see `ancestors.py`).

        If the application has taken all ancestors to their ends, `seeks` is the subscription's number of seeks at that
        time. If `seeks` is None, an ancestor is unfinished again, and the application gets no more messages of this
        shard for now, not even the buffered ones.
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
        self._is_stopped = False
        return super()._open(stream)

    def _lost(self) -> None:
        # Another consumer may get the messages that this application has not taken.
        self._shard_end = None
        super()._lost()
        self._finish_id = 0
        self._acks.lost()
        for hold in self._holds:
            hold.request_id = 0
        for seek in self._progress.seeks:
            seek.request_id = 0
        self._finish_if_idle()

    def _waiting(self) -> bool:
        return super()._waiting() or bool(self._acks) or bool(self._progress.seeks)

    def _timed_out(self, refused: BrokerError) -> None:
        """Fails the requests that callers are waiting for. Acknowledgements and nacks are still sent again."""
        error = self._not_reached(refused)
        self._acks.close()
        seeks = list(self._progress.seeks)
        for seek in seeks:
            self._progress.seek_failed(seek)
        requests: list[Completion] = [*self._resent_requests(), *seeks]
        awaited = [request for request in requests if request.listened and not request.ended]
        for request in awaited:
            request.end(
                ClusterUnavailable(
                    f"an acknowledgement or seek was not confirmed, so it may or may not be durable: {error}"
                )
            )
        # A blocking consumer listens to every ack group, even if the application ignores the futures.
        if all(isinstance(request, AckGroup) and not request.is_awaited for request in awaited):
            self._consumer.fetcher_unreachable(self, error)
        self._reopen_after_timeout()
        self._finish_if_idle()

    def _give_up(self) -> list[Completion]:
        """Removes and returns all unconfirmed requests. The caller completes them."""
        seeks = list(self._progress.seeks)
        for seek in seeks:
            self._progress.seek_failed(seek)
        return [*self._acks.take_all(), *seeks]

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
            ClusterUnavailable(
                "the consumer was closed before an acknowledgement or seek was confirmed: it may or may not be durable"
            )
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
        self._fail_holds("the consumer or its shard is gone")
        for completion in self._give_up():
            self._end(completion, error)
        if not self._dead:
            self._dead, self._end_error = True, error
        self._finish_if_idle()

    def _finish_if_idle(self) -> None:
        if self._finish is not None and self._is_idle() and (self._dead or not self._is_open):
            self._finish.end()


def add_ranges(where: Any, ranges: Iterable[OffsetRange], capacity: int) -> int:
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
