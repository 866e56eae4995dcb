"""Fetches one shard for one consumer: keeps a handle open at the shard's owner, receives batches, and grants credit.

A *handle* identifies the fetcher on the connection to the broker, and *credit* is the number of messages and bytes that
the broker may deliver. The package docstring defines the other terms.

`progress.py` decides which messages of a delivery are new to the application. A `ReaderFetcher` only reads. A
`StreamFetcher` also acknowledges and seeks, and a `QueueFetcher` nacks as well.
"""

import logging
from abc import abstractmethod
from collections.abc import Callable, Sequence, Set
from typing import Protocol

from magnetar.client._core.acks import CreditBudget
from magnetar.client._core.completion import Completion
from magnetar.client._core.receivers import Receivers
from magnetar.client._fetcher.ancestors import TakenEnd
from magnetar.client._fetcher.assignment_task import AssignmentTask
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.joined_batch import JoinedBatch, StoredSingles, stretches
from magnetar.client._fetcher.nacks import Backoff
from magnetar.client._fetcher.progress import QueueHoldings, ReaderPosition, StreamPosition, Void
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.broker_error import INVALID_ARGUMENT, BrokerError, unavailable
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import Layout, ShardLocation
from magnetar.client._transport.reconnect import SILENCE_S, LinkContext, ShardLink
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, MagnetarError
from magnetar.client.message import Message, MessageBatch, Replier, SentPart
from magnetar.client.positions import ShardPosition
from magnetar.v1 import broker_pb2, metadata_pb2
from magnetar.wire import selection
from magnetar.wire.batch import COUNT_MAX, MalformedBatch, count_of, parse_header
from magnetar.wire.filters import Filter

BROKEN_DELIVERIES_MAX = 2
"""A fetcher logs a warning after this many connections have broken while it was waiting for stored messages."""

log = logging.getLogger("magnetar.client")


class DemandView(Protocol):
    """The part of `_consumer/demand.py` that a fetcher uses."""

    is_busy: bool
    is_stalled: bool

    def wants(self, fetcher: object) -> bool: ...
    def took(self, shard_id: int) -> None: ...


class FetcherCore(Protocol):
    """The settings and state that all topics of a consumer share, as a fetcher sees them."""

    subscription: str
    where: Filter
    key_ordered: bool
    inherits_key_order: bool
    """Whether the application left the key order to the subscription."""
    is_local: bool
    is_leaving: bool
    """Whether the consumer is stopping, so that its process may be killed."""
    redelivery: Backoff
    receivers: Receivers
    stop_at_end: bool
    handlers: int
    slot_messages_max: int
    """How many messages of one slot the broker may deliver before they are acknowledged, or 0 for no limit."""
    taken_at_once: int
    """The maximum number of messages that the application takes in one call."""

    assignment: AssignmentTask | None
    """Present if the application wants to know which shards of a stream are assigned to it."""
    end_block: Callable[[Message, BaseException | None], None] | None

    def run_posted_calls(self) -> None:
        """Runs the calls that are waiting for the end of a burst."""

    def note_other_filter(self, topic: str, where: Filter) -> None:
        """Is called when the broker reports that the subscription's filter is not the consumer's."""

    @property
    def takes_joined(self) -> bool:
        """See `ReceiveQueue.takes_joined`."""

    @property
    def wants_nothing(self) -> bool:
        """Whether the consumer is stopped, or requests nothing until the application waits for a message."""

    @property
    def demand(self) -> DemandView | None:
        """Present while the consumer has a queue with limits."""

    def limits_changed(self) -> None:
        """Reports that a fetcher's subscription has gained or lost its limits."""

    def take_buffered(self, fetcher: ShardFetcher) -> list[MessageBatch]:
        """Removes and returns the fetcher's messages that the application has not received."""

    def release_unstarted(self, topic: str) -> None:
        """Releases the topic's messages that workers have taken, but keep waiting behind others of their keys."""

    def check_loop(self) -> None:
        """Raises ClientClosed if called from a different event loop."""

    def expect(self, messages: int) -> None:
        """Reports that a fetcher buffers about this many messages from now on."""

    def overdue(self, shard_id: int, offset: int) -> None:
        """Reports that the application did not finish this message in time, and that it was nacked."""

    def skipped(self, fetcher: ShardFetcher, offsets: Set[int]) -> None:
        """Has workers cancel the handlers of these messages, and release those that they have not started."""

    def withdraws_credit(self, fetcher: ShardFetcher) -> bool:
        """Returns whether the fetcher should have no credit, but keep its keys, because the application is busy."""

    def drop_buffered(self, fetcher: ShardFetcher) -> None:
        """Drops the fetcher's messages that the application has not received."""

    def drop_offsets(self, fetcher: ShardFetcher, offsets: Set[int]) -> list[MessageBatch]:
        """Removes and returns the fetcher's messages with these offsets that the application has not received."""

    def keep_key_order(self) -> None:
        """Reports that the subscription is key-ordered."""

    def withdraw(self, fetcher: ShardFetcher) -> None:
        """Stops handing out messages of the fetcher's shard, which moves to another consumer of the stream."""

    def may_release(self, shard_id: int) -> bool:
        """Returns whether the application has been told that the shard moves away, or does not need to be told."""

    def drop_void(self) -> None:
        """Drops the deliveries that a seek has made stale."""


class FetcherOwner(Protocol):
    """The interface that the consumer of one topic provides to its fetchers."""

    consumer_name: str
    letters: DeadLetters | None
    awaits_pause: bool
    """Whether the topic is new, and must deliver nothing until the consumer has paused its subscription."""

    @property
    def core(self) -> FetcherCore: ...
    def start_of(self, fetcher: ShardFetcher) -> metadata_pb2.StartPosition: ...
    def arrived(self, batch: MessageBatch) -> None: ...

    def fetcher_opened(self, fetcher: ShardFetcher) -> None:
        """Reports that the fetcher was opened or reopened."""

    def fetcher_lost(self, fetcher: ShardFetcher) -> None:
        """Reports that the fetcher is no longer open and will be reopened."""

    def replace_fetcher(self, fetcher: ShardFetcher, layout: Layout) -> None:
        """Reports that another cluster now serves the topic's name, and may reuse the fetcher's shard id."""

    def activity_changed(self, fetcher: ShardFetcher) -> None:
        """Reports that this consumer became, or stopped being, the shard's active consumer."""

    def caught_up(self, fetcher: ShardFetcher) -> None:
        """Reports that everything stored in the fetcher's shard has been delivered."""

    def fetcher_moved(self, fetcher: ShardFetcher) -> None:
        """Reports that the subscription was repositioned in the fetcher's shard."""

    def fetcher_finished(self, fetcher: ShardFetcher) -> None:
        """Reports that a reader's fetcher has delivered everything up to its stop offset."""

    def drop_slots(self, fetcher: ShardFetcher, slots: Set[int]) -> list[MessageBatch]:
        """Removes and returns the fetcher's messages in these slots that the application has not received."""

    def acknowledged_late(self, fetcher: ShardFetcher) -> None:
        """Reports that a message of a stream was acknowledged after a later message."""

    def fetcher_failed(self, error: MagnetarError) -> None:
        """Reports a permanent failure, which ends the consumer."""

    def request_failed(self, error: MagnetarError) -> None:
        """Reports a failed acknowledgement or seek that was not awaited. The next call raises the error."""

    def fetcher_unreachable(self, fetcher: ShardFetcher, error: MagnetarError) -> None:
        """Reports that the fetcher's shard was unreachable for the whole timeout.

        The application's next call raises the error, unless the fetcher is open again by then.
        """

    def shard_ended(self, fetcher: ShardFetcher) -> None:
        """Reports that the fetcher's shard is sealed and continues in its children."""

    def took_end(self, fetcher: ShardFetcher, end: TakenEnd) -> None:
        """Reports that the application has taken the fetcher's shard to its end."""

    def acknowledged(self, fetcher: ShardFetcher, floor: int) -> None:
        """Reports that everything below `floor` in the fetcher's shard is durably acknowledged."""

    def acknowledge_ancestors(self, fetcher: ShardFetcher, seeks: int) -> list[Completion]:
        """Acknowledges each ancestor of the shard up to its end.

        Only ancestors that the application took to their ends while the subscription had `seeks` seeks are
        acknowledged. Returns the completions that must end before an acknowledgement is sent for the fetcher's own
        shard.
        """

    def unfinished_ancestors(self, fetcher: ShardFetcher, seeks: int) -> list[ShardFetcher]:
        """Returns the fetchers of the ancestors that `acknowledge_ancestors` would acknowledge."""

    def is_next(self, shard_id: int) -> bool:
        """Returns whether the application has taken all ancestors of this shard to their ends."""


class ShardFetcher(ShardLink[ConsumeStream]):
    """The base class of fetchers. It keeps one shard open, and is the `BatchSource` of the batches that it receives."""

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
        self.topic_created_us = 0
        self.cursor_version = 0
        """The version of the subscription's cursor as far as the client knows, or 0 for a reader."""
        self.created_subscription = False
        """Whether the fetcher's first open request created the subscription."""
        self.passed_messages = 0
        """The number of stored messages before the position where the fetcher started."""
        self._consumer = owner
        self._core = owner.core
        self._progress = progress
        self._is_open = False
        self._is_active = False
        self._slot_messages_max = 0
        """The per-slot limit that the broker was last told."""
        self._is_stopped = False
        """Whether the broker has been told to stop delivering."""
        self._has_withdrawn = False
        """Whether the credit was withdrawn, because the application of a limited queue is busy."""
        self._delivered_all = False
        """Whether the broker reported that everything stored is delivered, and nothing has arrived since."""
        self._broken_deliveries = 0
        self._credits: CreditBudget = CreditBudget(messages, bytes_)
        self._is_without_credit = False
        """Whether the fetcher has sent its open request but no credit yet."""
        self._shard_end: TakenEnd | None = None
        """The end of a fully delivered sealed shard, kept until the application has taken everything before it."""
        self.layout_epoch = 0
        """The subscription's layout epoch, as reported by the broker.

        If the client's layout is older, it lacks some of the subscription's shards.
        """

    @property
    def generation(self) -> int:
        return self._progress.generation

    @property
    def individual(self) -> bool:
        return self._progress.individual

    @property
    def end_block(self) -> Callable[[Message, BaseException | None], None] | None:
        return self._core.end_block

    @property
    def replier(self) -> Replier:
        return self._cluster.replier

    @property
    def is_open(self) -> bool:
        return self._is_open

    @property
    def is_active(self) -> bool:
        """Whether the broker delivers to this consumer. Only a stream consumer can be open but inactive."""
        return self._is_active

    def uses(self, brokers: Brokers) -> bool:
        """Returns whether the fetcher belongs to the client that has these brokers."""
        return self._cluster.brokers is brokers

    def belongs_to(self, core: object) -> bool:
        return self._core is core

    @property
    def is_caught_up(self) -> bool:
        """Whether the broker has nothing more for this consumer now.

        Either everything stored has been delivered, to this or another consumer, or another consumer is active.
        """
        return self._is_open and (self._delivered_all or not self._is_active)

    @property
    def has_given_all(self) -> bool:
        """Whether the application has taken every stored message.

        A message counts as taken once its object is created.
        """
        return self._is_active and self.is_caught_up and self._credits.all_taken

    def start(self) -> None:
        self._expect_progress()
        super().start()

    def wake(self) -> None:
        """Notifies the stream that the fetcher has something to send to the broker."""
        if self._is_open and isinstance(self._stream, ConsumeStream):
            self._stream.wake(self._number)

    # --- what the broker sends ---

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        self._is_open = True
        self._cluster.admitted.set()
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
        try:
            if delivery.batches:
                self._take_slice(delivery)
            else:
                self._take(delivery, delivery.batch, delivery.first_offset, delivery.publish_time_us)
        except (MalformedBatch, selection.InvalidSelection) as error:
            self._reopen(unavailable(f"a delivery was damaged: {error}"))

    def _take_slice(self, delivery: broker_pb2.Delivery) -> None:
        """Takes a delivery of several batches, and joins its single messages. Raises MalformedBatch."""
        stream, within = self._stream, None
        if delivery.redeliveries:
            within = selection.numbers_within(delivery.redeliveries[:], delivery.excused[:], delivery.expired[:])

        def about(offset: int, count: int) -> broker_pb2.Delivery:
            if within is None:
                return delivery
            counts, excused, expired = within(offset - delivery.first_offset, count)
            epoch = delivery.cursor_epoch
            return broker_pb2.Delivery(cursor_epoch=epoch, redeliveries=counts, excused=excused, expired=expired)

        number = self._number
        for stored in stretches(delivery.first_offsets[:], delivery.publish_times_us[:], delivery.batches[:]):
            if stored.singles and self._core.takes_joined and self._progress.may_join(stored.offsets[0]):
                if self._stream is stream and self._number == number:
                    self._take_joined(about(stored.offsets[0], stored.covered), stored)
                continue
            for offset, time_us, data in zip(stored.offsets, stored.times_us, stored.batches, strict=True):
                if self._stream is stream and self._number == number:  # An earlier batch may have closed the handle.
                    self._take(delivery if within is None else about(offset, count_of(data)), data, offset, time_us)

    def _take_joined(self, delivery: broker_pb2.Delivery, stored: StoredSingles) -> None:
        count, size_bytes, redelivered = len(stored.offsets), sum(map(len, stored.batches)), _counts(delivery)
        self._note_delivered(count, size_bytes)
        chosen, hold, void = self._progress.delivered(
            delivery.cursor_epoch,
            stored.offsets[0],
            stored.covered,
            stored.selected,
            redelivered=redelivered,
            joined=True,
        )
        self._forget(void)
        if chosen is None:
            self._free(count, size_bytes)
            return
        batch = JoinedBatch(
            self, stored, chosen=chosen, redeliveries=redelivered, generation=self.generation, hold=hold
        )
        self._pass_on(batch, count, delivery)

    def _take(self, delivery: broker_pb2.Delivery, data: bytes, first_offset: int, publish_time_us: int) -> None:
        """Takes one batch. Raises MalformedBatch or InvalidSelection."""
        header, selected = parse_header(data), delivery.selection
        count = selection.count_of(selected, header.count) if selected else header.count
        sent = _sent_part(delivery.part, header.count) if delivery.part else None
        stored_count, selected = sent or (header.count, selected)
        self._note_delivered(count, len(data))
        redelivered = _counts(delivery)
        chosen, hold, void = self._progress.delivered(
            delivery.cursor_epoch, first_offset, stored_count, selected, redelivered=redelivered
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
            publish_time_us=publish_time_us,
            chosen=chosen,
            redeliveries=redelivered,
            generation=self._progress.generation,
            hold=hold,
            sent=sent,
        )
        self._pass_on(batch, count, delivery)

    def _note_delivered(self, count: int, size_bytes: int) -> None:
        self._progressed()
        self._delivered_all = False
        self._credits.delivered(count, size_bytes)

    def _pass_on(self, batch: MessageBatch, count: int, delivery: broker_pb2.Delivery) -> None:
        """Passes on the new ones of `count` delivered messages."""
        if batch.chosen and len(batch) < count:
            self._free(count - len(batch), 0)
        batch.cursor_version = self.cursor_version
        self._arrived(batch, delivery)

    def _arrived(self, batch: MessageBatch, delivery: broker_pb2.Delivery) -> None:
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
        """Describes the end of a sealed shard that the broker has delivered completely."""
        return TakenEnd(offset, seeks, fully_consumed=True)

    def _ends_at(self, end: TakenEnd) -> None:
        self._shard_end = end
        self._check_end()

    def _check_end(self) -> None:
        # Messages that were dropped because delivery stopped do not count as taken.
        if self._shard_end is not None and self._credits.all_taken and not self._core.wants_nothing:
            end, self._shard_end = self._shard_end, None
            self._consumer.took_end(self, end)

    def _forget(self, void: Void) -> None:
        """Drops the earlier deliveries that are void."""
        if void is not Void.NONE:
            self._shard_end = None
        match void:
            case Void.BUFFERED:
                self._core.drop_buffered(self)
            case Void.ALL:
                self._delivered_all = False
                self._core.drop_void()

    # --- calls from the application ---

    def check_loop(self) -> None:
        self._core.check_loop()

    def run_posted_calls(self) -> None:
        self._core.run_posted_calls()

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        self._progress.took(batch, stop)
        if (demand := self._core.demand) is not None:
            demand.took(self.shard_id)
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

    # --- the connection ---

    def fill(self, request: broker_pb2.ConsumeRequest) -> int:
        if self._stream is not None and not self._is_open:
            self._is_without_credit = True
            if self._opens_with_credit:
                self._fill_credit(request)
            return self._request_open(request, self._number)
        self._fill_credit(request)
        return self._fill_more(request)

    def _fill_credit(self, request: broker_pb2.ConsumeRequest) -> None:
        if self._core.withdraws_credit(self):
            if not (self._has_withdrawn or self._is_without_credit):
                request.credits.add(handle=self._number, withdraw=True)
            self._has_withdrawn = True
        elif self._core.wants_nothing:
            if not self._is_stopped and self._understands_stop:
                self._is_stopped = True
                request.credits.add(handle=self._number, stop=True)
        elif self._may_read():
            at_once = self._core.taken_at_once
            if self._is_stopped or self._has_withdrawn:
                granted: tuple[int, int] | None = self._credits.start_over(at_once)
            elif self._is_without_credit:
                granted = self._credits.opened()
            else:
                granted = self._credits.grant(self._loop.time(), at_once)
            if self._is_without_credit:
                # After the shard is reopened, the broker has no per-slot limit until it is told again.
                self._slot_messages_max = 0
            self._is_stopped = self._has_withdrawn = self._is_without_credit = False
            messages, size_bytes = granted or (0, 0)
            slot_max = self._slot_limit
            if slot_max != self._slot_messages_max:
                # Brokers reject a credit that adds nothing.
                self._slot_messages_max, size_bytes = slot_max, size_bytes or 1
                request.credits.add(
                    handle=self._number, messages=messages, bytes=size_bytes, slot_messages_max=slot_max
                )
            elif messages or size_bytes:
                request.credits.add(handle=self._number, messages=messages, bytes=size_bytes)

    @property
    def _slot_limit(self) -> int:
        return self._core.slot_messages_max

    @property
    def _opens_with_credit(self) -> bool:
        """Whether the open request carries credit. If not, credit follows the response, with the other requests."""
        return False

    @property
    def _understands_stop(self) -> bool:
        return False

    def _may_read(self) -> bool:
        """Returns whether the application may receive messages of this shard."""
        return True

    @abstractmethod
    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        """Adds the open request to `request`. Returns the number of offset ranges that it lists."""

    def _fill_more(self, request: broker_pb2.ConsumeRequest) -> int:
        """Adds any other queued requests to `request`. Returns the number of offset ranges added."""
        return 0

    async def _before_other_cluster(self) -> None:
        """A recreated server uses the same shard ids and offsets for other messages."""
        layout = await self._cluster.layouts.refresh(self.topic)
        if layout.created_us != self.topic_created_us:
            self._consumer.replace_fetcher(self, layout)
            raise unavailable("the server was replaced")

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
        """Stops the fetcher because its shard was deleted, as none of its messages are needed any more.

        Args:
            may_come_back: Whether the shard may still exist. This is the case if a broker reports a different topic
                with the same name, whose creation time is earlier than that of the known topic. The report may be
                stale. But it may also describe a newer topic that was created by a broker whose clock is behind.
        """
        self.abandon()

    def _failed(self, refused: BrokerError) -> None:
        self._consumer.fetcher_failed(refused.public())

    def _waiting(self) -> bool:
        return not self._is_open

    def _timed_out(self, refused: BrokerError) -> None:
        self._consumer.fetcher_unreachable(self, self._not_reached(refused))
        self._reopen_after_timeout()

    def _reopen_after_timeout(self) -> None:
        """Reopens the shard, unless that would discard a delivery that is still crossing a slow link.

        The broker would send the delivery again, and the next timeout would discard it again. If the broker of such a
        link fails, gRPC's keepalive or a new layout ends the wait.
        """
        if self._stream is None or not self._stream.is_slow:
            self._reopen(unavailable("the client's timeout has passed"))

    def _cause(self) -> BrokerError:
        if self._stream is None or not self._stream.is_slow:
            return super()._cause()
        return unavailable(
            "the link to the broker is slow, and responses may be waiting behind large messages: raise the timeout "
            f"(broker=`{self._stream.address}`)"
        )

    def ended(self, refused: BrokerError, sequence: int = -1) -> None:
        stream = self._stream
        if stream is not None and not stream.is_ready and self._expects_deliveries and self._credits.all_taken:
            self._note_broken_delivery(self._loop.time() - stream.received_at, refused)
        super().ended(refused, sequence)

    @property
    def _expects_deliveries(self) -> bool:
        return self._is_open and not self.is_caught_up and not self._core.wants_nothing

    def _note_broken_delivery(self, silence_s: float, refused: BrokerError) -> None:
        """Explains why a consumer gets nothing although it reconnects at once, so that no timeout ever expires."""
        self._broken_deliveries = self._broken_deliveries + 1 if silence_s >= SILENCE_S else 0
        if self._broken_deliveries >= BROKEN_DELIVERIES_MAX:
            self._broken_deliveries = 0
            log.warning(
                "the connection keeps breaking before the next message has arrived: the link may be too slow for large "
                "messages, so check the timeouts of proxies and tunnels (topic=`%s` shard=`%d` error=`%s`)",
                self.topic, self.shard_id, refused.message,
            )  # fmt: skip

    def _not_reached(self, refused: BrokerError) -> ClusterUnavailable:
        return ClusterUnavailable(
            f"the shard was not reached within {self._cluster.timeout_s:g} s, and the client keeps trying "
            f"(topic=`{self.topic}` shard=`{self.shard_id}` last_error=`{refused.message}`)"
        )

    # --- BatchSource methods, which subscription fetchers override ---

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        raise InvalidArgument("a reader has no subscription: use a consumer to acknowledge messages")

    def ack_batch(self, batch: MessageBatch) -> Completion:
        raise InvalidArgument("a reader has no subscription: use a consumer to acknowledge messages")

    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        raise InvalidArgument("a reader has no subscription: use a queue consumer to nack messages")

    def release(self, batch: MessageBatch) -> None:
        """Does nothing. Only queue consumers can release messages."""

    def interrupted(self, batch: MessageBatch, index: int) -> None:
        """Does nothing, because only queue consumers return interrupted messages to the broker."""

    def extend(self, batch: MessageBatch, index: int, seconds: float) -> None:
        raise InvalidArgument(
            "this message has no ack timeout to extend: create its consumer with queue_consumer(..., ack_timeout=)"
        )


class ReaderFetcher(ShardFetcher):
    """Fetches one shard for a reader. The broker stores no state for a reader."""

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
        progress = ReaderPosition(stop_at_end=owner.core.stop_at_end)
        super().__init__(cluster, topic, location, owner, progress, messages=messages, bytes_=bytes_)
        self._was_caught_up = False

    @property
    def is_lost_at_end(self) -> bool:
        """Whether the shard is disconnected, and had delivered all its messages before that."""
        return not self._is_open and self._was_caught_up

    def _lost(self) -> None:
        if self._is_open:
            self._was_caught_up = self._delivered_all
        super()._lost()

    @property
    def finished(self) -> bool:
        return self._progress.finished

    @property
    def position(self) -> ShardPosition:
        """The application's position. A message counts as received once its `Message` object is created."""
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
            self._ends_at(TakenEnd(self._progress.stop or 0, 0, fully_consumed=True))

    def _may_read(self) -> bool:
        return self._consumer.is_next(self.shard_id)

    def ended(self, refused: BrokerError, sequence: int = -1) -> None:
        if self._progress.next is not None and refused.reason == INVALID_ARGUMENT:
            # The broker says that the position is beyond the end of its log, but the position was valid before. A log
            # never gets shorter, so this broker must be a former owner that has not noticed its replacement. Retry in
            # order to reach the current owner.
            refused = unavailable(f"the broker is no longer the shard's owner: {refused.message}")
        super().ended(refused, sequence)

    @property
    def start_position(self) -> metadata_pb2.StartPosition:
        """The position at which the next open request starts."""
        if self._progress.next is None:
            return self._consumer.start_of(self)
        return metadata_pb2.StartPosition(offset=self._progress.next)

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        start = self.start_position
        request.open_readers.add(handle=number, topic=self.topic, shard_id=self.shard_id, start=start)
        return 0


def _counts(delivery: broker_pb2.Delivery) -> dict[int, int]:
    """Returns the number of earlier deliveries of each redelivered message, by its index."""
    counts = delivery.redeliveries
    return dict(zip(counts[::2], counts[1::2], strict=False)) if counts else {}


def _sent_part(runs: Sequence[int], count: int) -> SentPart:
    """Decodes `Delivery.part` for data with `count` messages. Raises MalformedBatch."""
    runs = list(runs)
    if (stored_count := sum(runs)) > COUNT_MAX or sum(runs[1::2]) != count:
        raise MalformedBatch(f"the part does not have the messages that it names (count=`{count}`)")
    return SentPart(stored_count, selection.from_runs(runs))
