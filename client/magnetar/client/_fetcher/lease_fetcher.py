"""The fetcher of a gateway, which leases the messages of a queue on behalf of workers.

The messages that arrive here are only *offers*. They end with the handle, and never count as attempts. A worker may
receive a message only after the broker has confirmed its lease. `broker.proto` describes the requests.
"""

from collections.abc import Sequence
from functools import partial
from math import ceil
from typing import Any

from magnetar.client._core.acks import RANGES_PER_GROUP_MAX, OffsetRange, ranges_of
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.dead_letter_producer import EXPIRED, NACKED
from magnetar.client._fetcher.nacks import DELAY_S_MAX
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client.errors import MagnetarError, RetriableError
from magnetar.client.message import Message, MessageBatch
from magnetar.v1 import broker_pb2, common_pb2

UNDECODABLE = "its Kafka record batch cannot be decoded"


class TooManyLeases(RetriableError):
    """The subscription has reached its limit on leased messages in a shard."""


class LeaseCall(Completion):
    """A request to change leases. It completes when the change is durable.

    Attributes:
        until_s: The event loop time at which the leases or delays end.
        without_effect: The indices of the messages for which the broker has not confirmed an effect.
    """

    __slots__ = (
        "action",
        "cursor_version",
        "is_excused",
        "keyless",
        "lease_ids",
        "offsets",
        "until_s",
        "without_effect",
    )

    def __init__(
        self,
        action: broker_pb2.LeaseAction,
        cursor_version: int,
        offsets: Sequence[int],
        lease_ids: Sequence[int],
        until_s: float = 0.0,
        *,
        is_excused: bool = False,
    ) -> None:
        super().__init__()
        self.action = action
        self.cursor_version = cursor_version
        self.offsets = offsets
        self.lease_ids = lease_ids
        self.until_s = until_s
        self.is_excused = is_excused
        self.keyless: Sequence[OffsetRange] = ()
        self.without_effect: Sequence[int] = range(len(offsets))


class LeaseFetcher(QueueFetcher):
    """Receives offers from one shard, and sends lease requests until they are confirmed.

    Args:
        must_exist: Whether opening fails if the subscription does not exist.
    """

    def __init__(self, *arguments: Any, must_exist: bool, **settings: Any) -> None:
        super().__init__(*arguments, adapts=True, **settings)
        self._must_exist = must_exist
        self._unsent: dict[LeaseCall, None] = {}
        self._sent: dict[LeaseCall, None] = {}

    def take(self, messages: Sequence[Message], lease_id: int, until_s: float) -> LeaseCall:
        """Asks for leases on messages that have just left the receive queue."""
        offsets = [message._batch.offsets[message._index] for message in messages]
        version = messages[0]._batch.cursor_version
        call = LeaseCall(broker_pb2.LEASE_ACTION_TAKE, version, offsets, [lease_id] * len(offsets), until_s)
        for message in messages:
            self._progress.release(message._batch, message._index)
        if self._is_key_ordered:
            call.keyless = ranges_of([at for at, one in zip(offsets, messages, strict=True) if one.key is None])
        return self.send(call)

    @property
    def is_limited(self) -> bool:
        """False, because a gateway asks for offers only while workers are pulling, with or without limits."""
        return False

    def send(self, call: LeaseCall) -> LeaseCall:
        if self._dead:
            call.end(self._end_error)
        else:
            self._unsent[call] = None
            self._expect_progress()
            self.wake()
        return call

    # --- requests ---

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        ranges = super()._request_open(request, number)
        request.open[-1].takes_leases, request.open[-1].must_exist = True, self._must_exist
        return ranges

    def _fill_more(self, request: broker_pb2.ConsumeRequest) -> int:
        items = 0
        while self._unsent and items < RANGES_PER_GROUP_MAX and not self._finish_id:
            call = next(iter(self._unsent))
            self._sent[call] = self._unsent.pop(call)
            request.leases.add(
                handle=self._number,
                request_id=self._request(partial(self._on_lease_response, call)),
                action=call.action,
                cursor_version=call.cursor_version,
                offsets=call.offsets,
                lease_ids=call.lease_ids,
                duration_ms=ceil(1000 * min(max(call.until_s - self._loop.time(), 0.0), DELAY_S_MAX)),
                excused=call.is_excused,
                keyless=[common_pb2.Range(start=start, end=end) for start, end in call.keyless],
            )
            items += len(call.offsets) + len(call.keyless)
        if items and self._unsent:
            self.wake()
            return items
        return items + super()._fill_more(request)

    # --- responses ---

    def _on_lease_response(self, call: LeaseCall, result: broker_pb2.AckResult) -> None:
        error: MagnetarError | None = None
        if not result.HasField("error"):
            call.without_effect = list(result.without_effect)
        elif result.error.reason == common_pb2.ERROR_REASON_LEASE_LIMIT:
            error = TooManyLeases(result.error.message)
        elif (refused := BrokerError.of(result.error)).final:
            error = refused.public()
        else:
            self._reopen(refused)
            return
        self._progressed()
        self._sent.pop(call, None)
        call.end(error)

    def _buffer(self, batch: MessageBatch, delivery: broker_pb2.Delivery) -> None:
        """Buffers the offers. Messages that have used up their attempts become dead letters instead."""
        self.is_passed_over = False
        exhausted: MessageBatch | None = None
        rest: MessageBatch | None = batch
        if (letters := self.letters) is not None:
            is_broken = batch.has_undecodable_records
            exhausted, rest = (batch, None) if is_broken else batch.delivered_before(letters.after)
            expired = {batch.first_offset + index for index in delivery.expired}
            parts = (None, None) if exhausted is None else exhausted.with_offsets(expired)
            for part, reason in zip(parts, (EXPIRED, UNDECODABLE if is_broken else NACKED), strict=True):
                if part is not None:
                    letters.give_up(self, part, reason, counted=False)
        if rest is None:
            self.dropped(batch, 0)
            return
        if exhausted is not None:
            self.passed(len(exhausted))
        self._consumer.arrived(rest)

    def _end(self, completion: Completion, error: MagnetarError | None) -> None:
        if isinstance(completion, LeaseCall):
            completion.end(error)  # The consumer is shared, so the error must not reach its next caller.
        else:
            super()._end(completion, error)

    # --- the connection ---

    def _lost(self) -> None:
        calls, self._sent, self._unsent = [*self._sent, *self._unsent], {}, {}
        for call in calls:
            if call.action == broker_pb2.LEASE_ACTION_TAKE:
                # The leases may have been stored, but no worker will receive their messages.
                release = LeaseCall(broker_pb2.LEASE_ACTION_RELEASE, call.cursor_version, call.offsets, call.lease_ids)
                self._unsent[release] = None
                call.end()
            elif not call.ended:
                self._unsent[call] = None
        super()._lost()
        self._drop_buffered(self._progress.held())

    def _waiting(self) -> bool:
        return super()._waiting() or bool(self._sent or self._unsent)

    def _timed_out(self, refused: BrokerError) -> None:
        super()._timed_out(refused)
        self._unsent = {call: None for call in self._unsent if not call.ended}

    def _resent_requests(self) -> list[Completion]:
        return [*super()._resent_requests(), *self._sent, *self._unsent]

    def _give_up(self) -> list[Completion]:
        calls, self._sent, self._unsent = [*self._sent, *self._unsent], {}, {}
        return [*super()._give_up(), *calls]

    def _is_idle(self) -> bool:
        return super()._is_idle() and not self._sent and not self._unsent
