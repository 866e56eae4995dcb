"""One consumer at one shard: the handle that is kept open at the shard's owner, deliveries, and credit.

`progress.py` decides what of a delivery is new to the user. A `ReaderFetcher` only reads; a `SubscriptionFetcher` also
acknowledges, gives back and seeks.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Set
from typing import Protocol

from magnetar.client._core.acks import CreditBudget
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.ancestors import TakenEnd
from magnetar.client._fetcher.assignment_task import AssignmentTask
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._fetcher.progress import QueueHoldings, ReaderPosition, StreamPosition, Void
from magnetar.client._transport.broker_error import INVALID_ARGUMENT, BrokerError, unavailable
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext, ShardLink
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, MagnetarError
from magnetar.client.message import MessageBatch
from magnetar.client.positions import ShardPosition
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire import selection
from magnetar.wire.batch import MalformedBatch, parse_header


class FetcherOwner(Protocol):
    """The consumer, as its feeds see it."""

    subscription: str
    consumer_name: str
    key_ordered: bool
    redelivery: Backoff
    letters: DeadLetters | None
    stop_at_end: bool
    taken_at_once: int
    """Messages that the user takes in one call, at most."""

    @property
    def whole(self) -> FetcherOwner | None:
        """The consumer of several topics to which this one belongs."""

    stopped: asyncio.Event
    """The user gets nothing more."""
    shares: AssignmentTask | None
    """If the user wants to know which shards of a stream it has."""
    run_in_loop: Callable[[Callable[[], object]], object] | None

    @property
    def wants_nothing(self) -> bool:
        """It was stopped, or does not ask before its user waits for a message."""

    def check_loop(self) -> None:
        """Raises ClientClosed in another event loop."""

    def start_of(self, fetcher: ShardFetcher) -> metadata_pb2.StartPosition: ...
    def arrived(self, batch: MessageBatch) -> None: ...
    def expect(self, messages: int) -> None:
        """A feed buffers about this number of messages from now on."""

    def fetcher_opened(self, fetcher: ShardFetcher) -> None:
        """It is open, again or for the first time."""

    def fetcher_lost(self, fetcher: ShardFetcher) -> None:
        """It is not open, and will be opened again."""

    def activity_changed(self, fetcher: ShardFetcher) -> None:
        """This consumer became the active one of the shard, or is no longer."""

    def caught_up(self, fetcher: ShardFetcher) -> None:
        """Everything stored in its shard is delivered."""

    def fetcher_moved(self, fetcher: ShardFetcher) -> None:
        """The subscription was moved in its shard."""

    def fetcher_finished(self, fetcher: ShardFetcher) -> None:
        """A reader's feed delivered everything up to its stop."""

    def overdue(self, shard_id: int, offset: int) -> None:
        """The user did not finish this message in time. It was given back."""

    def drop_buffered(self, fetcher: ShardFetcher) -> None:
        """Forget what this feed delivered and the user has not got."""

    def withdraw(self, fetcher: ShardFetcher) -> None:
        """Another consumer of the stream gets its shard: the user gets nothing more of it."""

    def may_release(self, shard_id: int) -> bool:
        """The user knows, if it wants to, that another consumer gets the shard."""

    def drop_slots(self, fetcher: ShardFetcher, slots: Set[int]) -> list[MessageBatch]:
        """Forget what this feed delivered of these slots and the user has not got. Returns it."""

    def acknowledged_late(self, fetcher: ShardFetcher) -> None:
        """A message of a stream was acknowledged after a later one."""

    def drop_void(self) -> None:
        """Forget deliveries of an older generation."""

    def fetcher_failed(self, error: MagnetarError) -> None:
        """The consumer has failed."""

    def request_failed(self, error: MagnetarError) -> None:
        """An acknowledgement or seek failed and was not awaited: the next call raises the error."""

    def fetcher_unreachable(self, fetcher: ShardFetcher, error: MagnetarError) -> None:
        """Its shard was not reached for the whole timeout: the next call raises the error, unless the feed is open
        then."""

    def shard_ended(self, fetcher: ShardFetcher) -> None:
        """Its shard is sealed: others continue it."""

    def took_end(self, fetcher: ShardFetcher, end: TakenEnd) -> None:
        """The user has taken its shard to the end."""

    def acknowledged(self, fetcher: ShardFetcher, floor: int) -> None:
        """Everything below this offset of its shard is durably acknowledged."""

    def acknowledge_ancestors(self, fetcher: ShardFetcher, seeks: int) -> list[Completion]:
        """Acknowledge the ancestors of its shard to the ends that the user took under this number of seeks.

        Returns what has to end before an acknowledgement in its shard is sent.
        """

    def is_next(self, shard_id: int) -> bool:
        """The user has taken all ancestors of this shard to their ends."""


class ShardFetcher(ShardLink[ConsumeStream]):
    """See the module's docstring. Is the `BatchSource` of its batches."""

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        progress: StreamPosition | QueueHoldings | ReaderPosition,
        *,
        messages: int,
        bytes_: int,
    ) -> None:
        super().__init__(cluster, topic, location.shard_id, location.owner)
        self.opened_once = False
        self.created_subscription = False
        """Its first opening has."""
        self.passed_messages = 0
        """Stored ones before the place where it began."""
        self._consumer = owner
        self._progress = progress
        self._is_open = False
        self._is_active = False
        self._is_stopped = False
        """The broker knows that it must deliver nothing more."""
        self._delivered_all = False
        """The broker reported that everything stored is delivered, and nothing came since."""
        self._credits: CreditBudget = CreditBudget(messages, bytes_)
        self._is_without_credit = False
        """The feed has sent its opening, and no credit yet."""
        self._shard_end: TakenEnd | None = None
        """The end of a sealed shard that was delivered, until the user has taken everything before it."""
        self.layout_epoch = 0
        """The layout epoch of the subscription, as the broker reported it: an older layout lacks shards."""

    @property
    def generation(self) -> int:
        return self._progress.generation

    @property
    def individual(self) -> bool:
        return self._progress.individual

    @property
    def run_in_loop(self) -> Callable[[Callable[[], object]], object] | None:
        return self._consumer.run_in_loop

    @property
    def is_open(self) -> bool:
        return self._is_open

    @property
    def is_active(self) -> bool:
        """The broker delivers to this consumer: always, but for streams."""
        return self._is_active

    def belongs_to(self, owner: FetcherOwner) -> bool:
        return self._consumer is owner or self._consumer.whole is owner

    @property
    def is_caught_up(self) -> bool:
        """The broker has nothing more for this consumer now: everything stored is delivered, here or to others, or
        another consumer is the active one."""
        return self._is_open and (self._delivered_all or not self._is_active)

    @property
    def has_given_all(self) -> bool:
        """The user has everything that is stored, apart from message objects that were created and not received."""
        return self._is_active and self.is_caught_up and self._credits.all_taken

    def start(self) -> None:
        self._expect_progress()
        super().start()

    def wake(self) -> None:
        """There is something to send to the broker."""
        if self._is_open and isinstance(self._stream, ConsumeStream):
            self._stream.wake(self._number)

    # --- what the broker sends ---

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        self._is_open = True
        self._is_active = opened.active
        self.layout_epoch = opened.layout_epoch
        void = self._progress.opened(
            opened.next_offset,
            opened.end_offset,
            opened.cursor_epoch,
            active=opened.active,
            times_sought=opened.seeks,
        )
        self._forget(void)
        if not self.opened_once:
            self.created_subscription = opened.is_new
            self.passed_messages = opened.next_offset - opened.start_offset
        self.opened_once = True
        self._progressed()
        self._consumer.fetcher_opened(self)
        self.wake()

    def delivered(self, delivery: broker_pb2.Delivery) -> None:
        data = delivery.batch
        try:
            header = parse_header(data)
            count = selection.count_of(delivery.selection, header.count)
        except (MalformedBatch, selection.InvalidSelection) as error:
            self._reopen(unavailable(f"a delivery was damaged: {error}"))
            return
        self._progressed()
        self._delivered_all = False
        self._credits.delivered(count, len(data))
        counts = delivery.redeliveries
        redelivered = dict(zip(counts[::2], counts[1::2], strict=False)) if counts else {}
        first_offset = delivery.first_offset
        chosen, hold, void = self._progress.delivered(
            delivery.cursor_epoch, first_offset, header.count, delivery.selection, redelivered=redelivered
        )
        if void is not Void.NONE:
            self._forget(void)
        if chosen is None:
            self._free(count, len(data))
            return
        batch = MessageBatch(
            self,
            data,
            header,
            first_offset=first_offset,
            publish_time_us=delivery.publish_time_us,
            chosen=chosen,
            redeliveries=redelivered,
            generation=self._progress.generation,
            hold=hold,
        )
        if len(batch) < count:
            self._free(count - len(batch), 0)
        self._arrived(batch)

    def _arrived(self, batch: MessageBatch) -> None:
        self._consumer.arrived(batch)

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        match notice.WhichOneof("notice"):
            case "active":
                self._is_active = notice.active
                self._consumer.activity_changed(self)
            case "caught_up_to":
                self._delivered_all = True
                self._consumer.caught_up(self)
            case "end_of_shard":
                self._consumer.shard_ended(self)
                self._ends_at(self._end_of_shard(notice.end_of_shard, notice.seeks))

    def _end_of_shard(self, offset: int, seeks: int) -> TakenEnd:
        """The broker has delivered a sealed shard to its end."""
        return TakenEnd(offset, seeks, drained=True)

    def _ends_at(self, end: TakenEnd) -> None:
        self._shard_end = end
        self._check_end()

    def _check_end(self) -> None:
        # What was dropped at a stop was not taken.
        if self._shard_end is not None and self._credits.all_taken and not self._consumer.wants_nothing:
            end, self._shard_end = self._shard_end, None
            self._consumer.took_end(self, end)

    def _forget(self, void: Void) -> None:
        """Drop earlier deliveries that are void."""
        if void is not Void.NONE:
            self._shard_end = None
        match void:
            case Void.BUFFERED:
                self._consumer.drop_buffered(self)
            case Void.ALL:
                self._delivered_all = False
                self._consumer.drop_void()

    # --- what the user does ---

    def check_loop(self) -> None:
        self._consumer.check_loop()

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        self._progress.took(batch, stop)
        self._free(stop - start, batch.size_bytes if stop == len(batch) else 0)

    def untook(self, batch: MessageBatch) -> None:
        if not isinstance(self._progress, QueueHoldings):
            self._progress.untook(batch)
        self._credits.untaken(len(batch), batch.size_bytes)

    def dropped(self, batch: MessageBatch, start: int) -> None:
        self._free(len(batch) - start, batch.size_bytes)

    def passed(self, messages: int) -> None:
        self._free(messages, 0)

    def _free(self, messages: int, bytes_: int) -> None:
        self._credits.taken(messages, bytes_)
        if self._credits.worthwhile:
            self.wake()
        if self._shard_end is not None:
            self._check_end()

    # --- the link ---

    def fill(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._stream is not None and not self._is_open:
            self._is_without_credit = True
            if self._opens_with_credit:
                self._fill_credit(request)
            return self._request_open(request, self._number)
        self._fill_credit(request)
        return self._fill_more(request)

    def _fill_credit(self, request: broker_pb2.ConsumeRequest) -> None:
        if self._consumer.wants_nothing:
            if not self._is_stopped and self._understands_stop:
                self._is_stopped = True
                request.credits.add(handle=self._number, stop=True)
        elif self._may_read():
            at_once = (self._consumer.whole or self._consumer).taken_at_once
            if self._is_stopped:
                granted: tuple[int, int] | None = self._credits.start_over(at_once)
            elif self._is_without_credit:
                granted = self._credits.opened()
            else:
                granted = self._credits.grant(self._loop.time(), at_once)
            self._is_stopped = self._is_without_credit = False
            if granted is not None and any(granted):
                request.credits.add(handle=self._number, messages=granted[0], bytes=granted[1])

    @property
    def _opens_with_credit(self) -> bool:
        """Whether the opening carries credit. If not, the feed sends it after the answer, with its other requests."""
        return False

    @property
    def _understands_stop(self) -> bool:
        return False

    def _may_read(self) -> bool:
        """The user may get messages of this shard."""
        return True

    @abstractmethod
    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        """Put in the opening. Returns how many ranges it names."""

    def _fill_more(self, request: broker_pb2.ConsumeRequest) -> int:
        """Put in what else is queued. Returns how many ranges that is."""
        return 0

    def _open(self, stream: ConsumeStream) -> int:
        number = stream.add(self)
        stream.wake(number)
        return number

    def _close(self, stream: ConsumeStream, *, opens_again: bool) -> None:
        stream.close(self._number, opens_again=opens_again)

    def _lost(self) -> None:
        self._is_open = False
        self._delivered_all = False
        self._expect_progress()
        self._consumer.fetcher_lost(self)

    def retire(self, *, may_come_back: bool = False) -> None:
        """Its shard was deleted, as nothing in it is needed.

        `may_come_back`: a broker reports an earlier topic of this name. It is behind, or the clock of the one that has
        created the present topic is.
        """
        self.abandon()

    def _failed(self, refused: BrokerError) -> None:
        self._consumer.fetcher_failed(refused.public())

    def _waiting(self) -> bool:
        return not self._is_open

    def _timed_out(self, refused: BrokerError) -> None:
        self._consumer.fetcher_unreachable(self, self._not_reached(refused))
        self._reopen(unavailable("the client's timeout has passed"))

    def _not_reached(self, refused: BrokerError) -> ClusterUnavailable:
        return ClusterUnavailable(
            f"the shard was not reached within {self._cluster.timeout_s:g} s, and the client keeps trying: "
            f"topic=`{self.topic}` shard=`{self.shard_id}` last_error=`{refused.message}`"
        )

    # --- as the source of messages: subscriptions do more ---

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        raise InvalidArgument("a reader has no subscription: use a consumer to acknowledge messages")

    def ack_batch(self, batch: MessageBatch) -> Completion:
        raise InvalidArgument("a reader has no subscription: use a consumer to acknowledge messages")

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        raise InvalidArgument("a reader has no subscription: use a queue consumer to give messages back")

    def release(self, batch: MessageBatch) -> None:
        """Only queues take messages back."""

    def interrupted(self, batch: MessageBatch, index: int) -> None:
        """As `release`."""

    def extend(self, batch: MessageBatch, index: int, seconds: float) -> None:
        raise InvalidArgument("only messages of a queue_consumer(..., ack_timeout=) have a time that can be extended")


class ReaderFetcher(ShardFetcher):
    """A reader at a shard: the broker keeps nothing about it."""

    _progress: ReaderPosition

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        messages: int,
        bytes_: int,
    ) -> None:
        progress = ReaderPosition(stop_at_end=owner.stop_at_end)
        super().__init__(cluster, topic, location, owner, progress, messages=messages, bytes_=bytes_)

    @property
    def finished(self) -> bool:
        return self._progress.finished

    @property
    def position(self) -> ShardPosition:
        """Where the user is, apart from message objects that were created and not received."""
        progress = self._progress
        if progress.next is None:
            return ShardPosition(self._consumer.start_of(self).offset, at_end=False)
        if not self._credits.all_taken:
            return ShardPosition(progress.received, at_end=False)
        return ShardPosition(progress.next, at_end=self.finished or self.is_caught_up)

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        super().opened(opened)
        self._finish_at_stop()

    def delivered(self, delivery: broker_pb2.Delivery) -> None:
        super().delivered(delivery)
        self._finish_at_stop()

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        self._progress.passed(notice.caught_up_to or notice.end_of_shard)
        super().noticed(notice)
        self._finish_at_stop()

    def _finish_at_stop(self) -> None:
        if self._progress.finished:
            self._consumer.fetcher_finished(self)
            self._ends_at(TakenEnd(self._progress.stop or 0, 0, drained=True))

    def _may_read(self) -> bool:
        return self._consumer.is_next(self.shard_id)

    def ended(self, refused: BrokerError, sequence: int = -1) -> None:
        if self._progress.next is not None and refused.reason == INVALID_ARGUMENT:
            # The position was valid before: an owner whose log ends below it was replaced and does not know it.
            refused = unavailable(f"the broker is no longer the shard's owner: {refused.message}")
        super().ended(refused, sequence)

    @property
    def start_position(self) -> metadata_pb2.StartPosition:
        """Where the next opening starts."""
        if self._progress.next is None:
            return self._consumer.start_of(self)
        return metadata_pb2.StartPosition(offset=self._progress.next)

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        start = self.start_position
        request.open_readers.add(handle=number, topic=self.topic, shard_id=self.shard_id, start=start)
        return 0
