"""Sends the messages of one shard to the peer. The link's position is the cursor of the hidden subscription LINK.

1. The link sends every committed batch that did not come from the peer's topic, so no message returns to its origin.
2. A shard that was created by a split or merge sends only after the link has passed all messages of its ancestors.
3. The link works in *rounds*. It reads some batches, sends their pieces (see `pieces.py`) to all shards of the peer
   that have their slots, and moves the cursor when the peer's responses show that it has all of them. Only then does
   the next round begin.

The peer therefore has every earlier message of a slot whenever it receives a piece. This is why it can detect
duplicates with one position for each slot (`producers/frontier.py`), and why a request may arrive late or twice, even
from a former owner of the shard.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import structlog

from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import geo_conflict, rpc_error_of
from magnetar.catalog.geo_topics import topic_origin, why_stopped
from magnetar.catalog.policy import policy_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import LogReleased
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.rpc.message_sizes import is_oversized
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.shielding import shield
from magnetar.shard.geo import cancellations, identity
from magnetar.shard.geo.link import ROUND_BYTES_MAX, Round, Target, one_request, targets_of
from magnetar.shard.geo.outbound import Outbound
from magnetar.shard.geo.peer import PeerConnections
from magnetar.shard.geo.pieces import CannotSend, Ends, needs_decoding, pieces_for
from magnetar.shard.producers.frontier import Frontiers, steps_within
from magnetar.shard.producers.snapshot import step_from_message
from magnetar.shard.subscriptions.hidden import HiddenCursor
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.shard.work import ShardWork
from magnetar.v1 import common_pb2
from magnetar.v1 import geo_pb2 as pb
from magnetar.wire.names import LINK

LINGER_S = 0.02
"""The pause after a round that was not full. Without it, each small batch would cost a call and a cursor write."""

RECHECK_S = 30.0
"""How often a link that waits for a change checks the records, in case the watch has missed the change."""

REPLICATE_S = 30.0
REPLICATE_LARGE_S = 300.0
RETRY_FIRST_S = 0.02
RETRY_S_MAX = 5.0

SMALLEST_ROUND_BYTES = 64 << 10
"""The size of the round after a failure, which may have been a timeout. Each successful round is four times larger."""

_MOVED = (common_pb2.ERROR_REASON_NOT_OWNER, common_pb2.ERROR_REASON_WRONG_SHARD)
"""The reasons of errors that occur when the peer has moved, split or merged a shard."""

REPORTED_FAILURES = 4
"""The number of failures in a row after which the status shows the error. A conflict is shown at once."""

log = structlog.get_logger("magnetar.geo")


class LinkStatus(NamedTuple):
    """The state of the link in one shard.

    Attributes:
        unsent_messages: The messages that the link has not passed, including those of open transactions.
        oldest_us: The publish time of the first of these messages, or 0 if there is none.
        problem: Why the link cannot send, or "".
        is_stopped: Whether the problem remains until an operator acts.
    """

    unsent_messages: int = 0
    backlog_bytes: int = 0
    oldest_us: int = 0
    problem: str = ""
    is_stopped: bool = False

    def lag_s(self, now_us: int) -> float:
        return max(0, now_us - self.oldest_us) / 1e6 if self.oldest_us else 0.0


def unsent_in(shard_log: ManagedLog, link_id: int | None, oldest_us: int = 0) -> LinkStatus:
    """Returns what the link with this id, or with any id, has not sent. `oldest_us` improves the estimated time."""
    cursor, end = shard_log.cursors.get(LINK), shard_log.end_offset
    if cursor is None or link_id not in (None, cursor.subscription_id):
        floor, messages, oldest_us = shard_log.kept_from, end - shard_log.kept_from, 0
    else:
        floor, messages = cursor.floor, cursor.backlog(end)
    if messages <= 0:
        return LinkStatus()
    return LinkStatus(messages, shard_log.backlog_bytes(floor), max(oldest_us, shard_log.published_about_us(floor)))


@dataclass(frozen=True, slots=True)
class LinkParts:
    """The components of a broker that its links use.

    Attributes:
        before_send: Called with the shard after a round was read. It sends what the peer must have before the messages,
            and raises RpcError if that fails.
        saw_term: Called with the namespace's record and a higher term with which the peer has responded.
        exchange_term: Called with a namespace to compare its term with the peer's. It raises RpcError if that fails.
    """

    topics: TopicCatalog
    connections: PeerConnections
    before_send: Callable[[SubscribedShard], Awaitable[None]]
    saw_term: Callable[[GeoNamespace, int], Awaitable[None]]
    exchange_term: Callable[[str], Awaitable[None]]
    now_us: Callable[[], int]
    rng: random.Random


class _Pairing:
    """What a link knows about the peer's topic. It is discarded when the link or the peer's topic is replaced."""

    def __init__(self, hidden: HiddenCursor, ends: Ends) -> None:
        self.hidden = hidden
        self.ends = ends
        self.stored = Frontiers()
        self.targets: list[Target] = []
        self.needed_offset = -1
        """An offset that the link cannot pass without the peer."""


class LinkTask(ShardWork):
    """Runs the link of one shard. The task waits without a timer while there is nothing to send."""

    def __init__(self, shard: SubscribedShard, parts: LinkParts, outbound: Outbound) -> None:
        self._shard = shard
        self._log = shard.log
        self._parts = parts
        self._outbound = outbound
        self._hidden: HiddenCursor | None = None
        self._pairing: _Pairing | None = None
        self._round_bytes = ROUND_BYTES_MAX
        self._oldest_us = 0
        """The publish time of the first unsent message, a somewhat earlier time, or 0 if it is not known."""
        self._sendable_end = shard.log.end_offset
        """The offset below which this link, or a link of an earlier owner, may have sent messages."""
        self._was_caught_up = False
        self._refused: RpcError | None = None
        self._has_messages = asyncio.Event()
        self._changed = asyncio.Event()
        self._log.on_end.append(self._log_grew)
        shard.expiry.wake_link = self.wake
        self._task = shard.log.tasks.keep_running(self._run, "replicate a shard", shard=shard.shard_id)

    def stop(self) -> None:
        if self._log_grew in self._log.on_end:
            self._log.on_end.remove(self._log_grew)
        self._task.cancel()
        if self._hidden is not None:
            self._hidden.close()

    # --- facts ---

    @property
    def floor(self) -> int:
        """The offset below which all messages were confirmed by the peer, came from the peer, or were deleted."""
        cursor = self._log.cursors.get(LINK)
        return self._log.start_offset if cursor is None else cursor.floor

    @property
    def is_waiting(self) -> bool:
        """Whether something is unsent, so that a closed shard must be opened again when sending becomes possible."""
        return self.floor < self._log.end_offset

    @property
    def is_needed(self) -> bool:
        topic = self._parts.topics.known_layout(self._shard.topic)
        return self.is_waiting and self._outbound.may_send and (topic is None or can_send(topic))

    def status(self) -> LinkStatus:
        topic = self._parts.topics.known_layout(self._shard.topic)
        status = unsent_in(self._log, None if topic is None else topic.geo.link_id, self._oldest_us)
        if topic is not None and (conflict := why_stopped(topic)):
            return status._replace(problem=conflict, is_stopped=True)
        if not status.unsent_messages:
            return status
        if self._outbound.problem or self._refused is None:
            return status._replace(problem=self._outbound.problem)
        is_stopped = self._refused.reason == common_pb2.ERROR_REASON_GEO_CONFLICT
        return status._replace(problem=self._refused.message, is_stopped=is_stopped)

    # --- events ---

    def wake(self) -> None:
        """Makes the link try again at once, because a record, the cursor or the peer's availability has changed."""
        self._changed.set()
        self._has_messages.set()

    def received(self, origin: bytes, first_offset: int, end_offset: int) -> None:
        """Passes messages that have just come from the peer, so that a standby need not read them again."""
        topic, cursor = self._parts.topics.known_layout(self._shard.topic), self._log.cursors.get(LINK)
        if topic is None or cursor is None or cursor.floor != first_offset or self._task.cancelling():
            return
        if (topic.geo.link_id, topic.geo.peer_origin) == (cursor.subscription_id, origin):
            with suppress(LogReleased):
                self._log.ack(LINK, floor=end_offset)

    def _log_grew(self) -> None:
        if self.is_waiting:
            if self._was_caught_up:
                self._was_caught_up, self._oldest_us = False, self._parts.now_us()
            self._has_messages.set()

    # --- the task ---

    async def _run(self) -> None:
        backoff = ExponentialBackoff(self._parts.rng.random, first_s=RETRY_FIRST_S, max_s=RETRY_S_MAX)
        failures = 0
        while True:
            self._has_messages.clear()
            self._changed.clear()
            try:
                await self._step()
            except LogReleased:
                return
            except Exception as error:
                failures += 1
                self._failed(error, failures)
                with suppress(TimeoutError):
                    async with asyncio.timeout(backoff.next_s()):
                        await self._changed.wait()
            else:
                failures = 0
                backoff.reset()
                self._shard.log.tasks.forget(self._task)

    async def _step(self) -> None:
        """Sends one round, or waits until that may be possible."""
        # This happens only between rounds, because a report must not reach the peer before the messages that it names.
        if self._shard.expiry.pass_deleted():
            self._shard.note_consumed([LINK])
        self._was_caught_up = not self.is_waiting
        if self._was_caught_up:
            self._refused = None
        if self.floor >= self._log.stable_offset:
            await self._has_messages.wait()
            return
        topic = await self._parts.topics.layout_with(self._topic, self._shard.shard_id)
        pairing = await self._pair(topic)
        may_send = pairing is not None and self._may_send(pairing.hidden)
        if pairing is None or (not may_send and pairing.needed_offset == self.floor):
            with suppress(TimeoutError):
                async with asyncio.timeout(RECHECK_S):
                    await self._changed.wait()
            return
        largest_bytes = policy_of(topic, self._parts.topics.policies.known).keeping.max_message_bytes or 0
        size_bytes = min(max(self._round_bytes, largest_bytes), self._log.backlog_bytes(self.floor))
        async with self._outbound.reserving(size_bytes):
            is_full = await (self._send_round(topic, pairing) if may_send else self._pass_received(pairing))
        self._was_caught_up = not self.is_waiting
        await asyncio.sleep(0 if is_full else LINGER_S)

    def _may_send(self, hidden: HiddenCursor) -> bool:
        if not self._outbound.may_send:
            return False
        hidden.start()  # Following the ancestors keeps them open, which is useless while nothing can be sent.
        return not hidden.is_blocked

    async def _pair(self, topic: TopicRecord) -> _Pairing | None:
        """Returns the pairing that the topic's record describes, or None if the link has to wait for a change."""
        if self._hidden is None or not self._hidden.is_current:
            if self._hidden is not None:
                self._hidden.close()
                self._oldest_us = 0
            self._hidden = self._shard.open_hidden(LINK, self.wake)
        hidden = self._hidden
        if hidden is None or hidden.record.subscription_id != topic.geo.link_id or not can_send(topic):
            return None
        origin = topic_origin(await self._parts.topics.geo.instance(), topic)
        ends = Ends(origin, topic.geo.peer_origin, self._shard.first_slot, self._shard.last_slot)
        if self._pairing is None or (self._pairing.hidden, self._pairing.ends) != (hidden, ends):
            self._pairing = _Pairing(hidden, ends)
        return self._pairing

    def _failed(self, error: Exception, failures: int) -> None:
        refused = _cannot_send(self._shard, error) if isinstance(error, CannotSend) else rpc_error_of(error)
        if refused is None:
            self._shard.log.tasks.report_bug(error, "replicate a shard", self._task, shard=self._shard.shard_id)
            refused = RpcError(common_pb2.ERROR_REASON_INTERNAL, "internal error: the broker's log has the details")
        if self._pairing is not None:
            self._pairing.targets = []
        is_conflict = refused.reason == common_pb2.ERROR_REASON_GEO_CONFLICT
        if is_conflict or failures >= REPORTED_FAILURES:
            if self._refused is None:
                log.warning("a shard cannot be replicated", shard=self._shard.shard_id, problem=refused.message)
            self._refused = refused
        if failures > 1 or refused.reason not in _MOVED:
            self._round_bytes = SMALLEST_ROUND_BYTES
            if not is_conflict:
                self._outbound.check_peer()

    # --- one round ---

    async def _send_round(self, topic: TopicRecord, pairing: _Pairing) -> bool:
        """Sends a round and moves the cursor past it. Returns whether the round was full."""
        sent = await self._read(pairing, min(self._round_bytes, self._namespace().bytes_per_s or ROUND_BYTES_MAX))
        if cancellations.are_final(topic):
            await self._leave_out_acknowledged(sent)
        if sent.batches:
            await self._parts.before_send(self._shard)
            pairing.targets = pairing.targets or await self._resolve(topic, pairing.ends)
            await self._deliver(sent, pairing)
        self._advance(pairing, sent.end_offset, sent.last_time_us)
        self._refused, self._round_bytes = None, min(4 * self._round_bytes, ROUND_BYTES_MAX)
        return sent.is_full

    async def _leave_out_acknowledged(self, sent: Round) -> None:
        """Removes the cancelled and the published messages from a round of a schedule topic."""
        cursor = self._log.cursors.get(SCHEDULE_SUBSCRIPTION)
        if cursor is None or not any(cancellations.has_acknowledged(cursor, one) for one in sent.batches):
            return
        await self._parts.exchange_term(self._outbound.namespace)
        # An earlier attempt with such a message could still arrive, after the report that names it. The primary
        # therefore completes its attempts, which is safe because the standby publishes nothing.
        first_offset = self._sendable_end if self._namespace().is_primary else 0
        sent.batches = list(cancellations.still_waiting(sent.batches, cursor, first_offset))
        await shield(self._log.ack(SCHEDULE_SUBSCRIPTION))

    async def _pass_received(self, pairing: _Pairing) -> bool:
        """Moves the cursor past messages that came from the peer. Returns whether more of them may follow.

        A standby that cannot send would otherwise report these messages as unsent, and could never delete them.
        """
        found = await self._read(pairing, SMALLEST_ROUND_BYTES)
        if not found.batches:
            self._advance(pairing, found.end_offset, found.last_time_us)
            return found.is_full
        self._advance(pairing, found.batches[0].stored.first_offset, self._oldest_us)
        pairing.needed_offset = self.floor
        return False

    def _advance(self, pairing: _Pairing, floor: int, time_us: int) -> None:
        if pairing.hidden.is_current:
            # The next round need not wait until this is durable, because the peer skips what it receives again.
            self._log.ack(LINK, floor=floor)
            self._oldest_us = time_us
            if not self.is_waiting:
                self._shard.note_consumed([LINK])

    async def _read(self, pairing: _Pairing, bytes_max: int) -> Round:
        cursor = pairing.hidden.cursor
        sent = Round(max(cursor.floor, self._log.start_offset), bytes_max)
        end_offset = self._log.stable_offset
        while not sent.is_full and sent.end_offset < end_offset:
            entries = await self._log.read(sent.end_offset, max_bytes=sent.bytes_max)
            if not sent.size_bytes:
                self._oldest_us = entries[0].publish_time_us
            sent.add(entries, pairing.ends, cursor.next_unacked)
        return sent

    async def _deliver(self, sent: Round, pairing: _Pairing) -> None:
        """Returns when the peer has the whole round. Raises RpcError or CannotSend."""
        slots = [(target.first_slot, target.last_slot) for target in pairing.targets]
        periodic = identity.periodic_positions(self._topic, sent.batches)
        while True:
            known = pairing.stored.steps()
            try:
                if needs_decoding(sent.batches, slots):
                    pieces = await asyncio.to_thread(pieces_for, sent.batches, slots, pairing.stored.copy())
                else:
                    pieces = pieces_for(sent.batches, slots, pairing.stored)
            except CannotSend as refused:
                if not sent.end_before(refused):
                    raise
                continue
            requests = [(target, some) for target, some in zip(pairing.targets, pieces, strict=True) if some]
            sent_end, self._sendable_end = self._sendable_end, max(self._sendable_end, sent.end_offset)
            calls = [self._replicate(pairing, target, some, sent_end, periodic) for target, some in requests]
            results = await asyncio.gather(*calls, return_exceptions=True)
            if failures := [result for result in results if isinstance(result, BaseException)]:
                raise failures[0]
            if all(results):
                return
            if pairing.stored.steps() == known:
                raise unavailable(f"the peer does not store the messages: check its version (topic=`{self._topic}`)")

    async def _replicate(
        self, pairing: _Pairing, target: Target, pieces: Sequence[bytes], sent_end: int, periodic: Sequence[int]
    ) -> bool:
        """Sends pieces to one shard of the peer, and returns whether that shard now has all of them."""
        some, ends = one_request(pieces), pairing.ends
        await self._outbound.spend(sum(map(len, some)))
        record = self._namespace()
        connection, sender = await self._parts.connections.to(record)
        request = pb.ReplicateRequest(
            topic=self._topic,
            sender=sender,
            origin=ends.origin,
            target_origin=ends.peer_origin,
            shard_id=target.shard_id,
            batches=some,
            source_shard_id=self._shard.shard_id,
            periodic_positions=periodic,
        )
        with _naming(record.peer):
            if is_large := any(map(is_oversized, some)):
                await connection.check_large_messages()
            timeout_s = REPLICATE_LARGE_S if is_large else REPLICATE_S
            response = await connection.call_owner(
                target.shard_id, "Replicate", request, pb.ReplicateResponse, timeout_s
            )
        if response.known_end > sent_end:
            await self._stop_if_rolled_back()
        steps = map(step_from_message, response.frontiers)
        pairing.stored.restore(steps_within(steps, target.first_slot, target.last_slot))
        if response.term > record.term:
            await self._parts.saw_term(record, response.term)
        return response.is_complete and len(some) == len(pieces)

    async def _stop_if_rolled_back(self) -> None:
        """Handles a peer that has positions which this shard cannot have sent. It skips new messages at those offsets.

        A child of this shard, or a newer owner, may have sent them. Otherwise this cluster runs on an earlier copy of
        its disks that is too recent for the broker's own check to notice.
        """
        await self._log.ownership.check_owned()
        if not self._shard.is_sealed:
            await self._parts.topics.mark_diverged(self._topic)
            raise geo_conflict(why_stopped(await self._parts.topics.get(self._topic)))

    async def _resolve(self, topic: TopicRecord, ends: Ends) -> list[Target]:
        record = self._namespace()
        connection, sender = await self._parts.connections.to(record)
        request = pb.ResolveCopyRequest(
            topic=self._topic, sender=sender, origin=ends.origin, target_origin=ends.peer_origin
        )
        with _naming(record.peer):
            layout = await connection.call("ResolveCopy", request, pb.ResolveCopyResponse)
        shards = [Target(one.shard_id, one.first_slot, one.last_slot) for one in layout.shards]
        return targets_of(self._log.record, topic, shards, layout.partitions)

    @property
    def _topic(self) -> str:
        return self._shard.topic

    def _namespace(self) -> GeoNamespace:
        record = self._outbound.record
        if record is None:
            raise unavailable(f"the namespace is no longer replicated (topic=`{self._topic}`)")
        return record


def can_send(topic: TopicRecord) -> bool:
    """Returns whether the topic is paired with a topic of the peer, and has no known conflict with it."""
    return bool(topic.geo.peer_origin) and not why_stopped(topic)


@contextmanager
def _naming(peer: str) -> Iterator[None]:
    """Adds the peer's name to the errors of a call, so that nobody takes them for errors of this cluster."""
    try:
        yield
    except RpcError as refused:
        raise RpcError(refused.reason, f"cannot send to {peer}: {refused.message}") from None


def _cannot_send(shard: SubscribedShard, refused: CannotSend) -> RpcError:
    return geo_conflict(
        f"a batch cannot be replicated, because {refused}: leave it out with `magnetar subscriptions skip "
        f"{shard.topic} '{LINK}' --id {shard.shard_id}:{refused.first_offset}`"
    )
