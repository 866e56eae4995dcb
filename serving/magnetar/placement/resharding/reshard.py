"""A cut of shards: what its children begin with, and what to do while its outcome is unknown. Pure.

The broker that owns all parents makes the cut, in one transaction. Before it nothing has changed; after it the parents
are sealed, and the children are complete and have an owner. No plan is stored, so a crash leaves nothing to repair:

1. Prepare: plan the children. The parents are served as ever.
2. Pause: the parents take no more messages. What they accepted is stored and answered, their data ledgers are closed.
3. Cut: one transaction, which compares every record that it replaces.
4. Serve: the children are opened from memory, and producers are sent there. Consumers of the parents notice nothing.

Invariants:

1. Only the topic's record shows the outcome. The cut compares and writes it, and no other request uses these ids of
   children. A read may be old: to take an applied cut for a failed one is harmless, because no broker appends to a
   SEALED shard.
2. Until the outcome is known, no other change of the parents' records is made here: it would exclude the cut.
3. To give up is to open the parents again from their records. A late transaction then fails on the new claim.
4. A child begins at the highest end of its parents, and no message of it is older than theirs: offsets and publish
   times of a key grow through all of its shards.
5. A child has a higher id than its parents: in the order of their ids, shards follow those that they continue.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from magnetar.catalog.layout import CannotReshard, ReshardPlan, shard_of
from magnetar.managed_log.cursors.codec import encode_part
from magnetar.managed_log.cursors.cursor import CursorPiece, SnapshotPart
from magnetar.metadata.model.records import (
    LedgerRecord,
    Owner,
    Segment,
    ShardRecord,
    ShardState,
    SubscriptionRecord,
    SubscriptionType,
    TopicRecord,
)
from magnetar.metadata.txns.layouts import NewShard
from magnetar.shard.producers.inherited import ParentProducers, child_producers
from magnetar.shard.producers.snapshot import TooManyProducers, encode_within

FIRST_EPOCH = 1
"""The first epoch of a child: its owner needs no claim."""

STATE_BYTES_MAX = 512 << 10
STATES_BYTES_MAX = 1_200_000
"""Bytes of cursors and producers, for one child and for all: they are in the transaction."""


class NextStep(Enum):
    """What follows a cut without a plain success, after the topic's record was read."""

    SERVE = "the cut was applied"
    SEND_AGAIN = "send the same transaction again: at most one of the two can be applied"
    BUILD_AGAIN = "this transaction can never be applied: build it on the topic's new record"
    GIVE_UP = "open the parents again from their records"


def next_step(
    plan: ReshardPlan,
    child_ids: Sequence[int],
    compared: int,
    found: TopicRecord | None,
    revision: int,
    *,
    refused: bool,
) -> NextStep:
    """Judges by the topic's record, `found` at this revision, whether the cut was applied.

    `compared`: the revision that the transaction compares. `refused`: the store answered that a compare has failed.
    """
    if found is not None and is_applied(found, child_ids):
        return NextStep.SERVE
    if found is None or found.deleting:
        return NextStep.GIVE_UP
    if revision == compared:
        # Only the topic is unchanged: a parent has another owner, or this broker another session.
        return NextStep.GIVE_UP if refused else NextStep.SEND_AGAIN
    shards = [shard_of(found, parent.shard_id) for parent in plan.parents]
    is_open = not found.partitions and all(shard is not None and shard.state is ShardState.OPEN for shard in shards)
    return NextStep.BUILD_AGAIN if is_open else NextStep.GIVE_UP


def is_applied(record: TopicRecord, child_ids: Sequence[int]) -> bool:
    """The children are in the layout, or were there: a cut may have replaced them since."""
    born = {child.shard_id for done in record.cuts for child in done.children}
    return child_ids[0] in born or shard_of(record, child_ids[0]) is not None


@dataclass(frozen=True, slots=True)
class EndedParent:
    """A parent that takes no more messages: one past its last offset, the publish time of its last message (0 = it had
    none), its producers.

    seeks   that its cursors have applied, by subscription id
    """

    end_offset: int
    last_time_us: int
    producers: ParentProducers
    seeks: Mapping[int, int] = field(default_factory=dict)

    def seeks_of(self, subscription: SubscriptionRecord) -> int:
        """A record that was restored from a backup may have fewer. Its parent counts as drained for a child only under
        the same number."""
        return max(subscription.seeks, self.seeks.get(subscription.subscription_id, 0))


@dataclass(frozen=True, slots=True)
class InheritedState:
    """What the children begin with. `states`: of each one its cursors and producers, as in `inline_cursors`."""

    start_offset: int
    last_time_us: int
    states: tuple[bytes, ...]


def inherited_state(
    plan: ReshardPlan, parents: Sequence[EndedParent], subscriptions: Iterable[SubscriptionRecord], now_us: int
) -> InheritedState:
    """Raises CannotReshard if it does not fit into the transaction."""
    start_offset = max(parent.end_offset for parent in parents)
    cursors = tuple(
        CursorPiece(
            one.name, one.subscription_id, one.type, start_offset, seeks=max(parent.seeks_of(one) for parent in parents)
        )
        for one in subscriptions
    )
    capacity = min(STATE_BYTES_MAX, STATES_BYTES_MAX // len(plan.ranges))
    capacity -= len(encode_part(SnapshotPart(1, 0, 1, cursors)))
    if capacity < 0:
        raise CannotReshard(f"the topic has {len(cursors)} subscriptions, too many for a cut: delete those without use")
    states = []
    for first_slot, last_slot in plan.ranges:
        producers = child_producers([parent.producers for parent in parents], first_slot, last_slot)
        try:
            chunks = encode_within(producers, capacity, now_us)
        except TooManyProducers as many:
            raise CannotReshard(
                f"{many.producers} producers use shard {plan.parents[0].shard_id}, and new shards can inherit about "
                f"{many.fitting}: split it into fewer parts, or close producers"
            ) from None
        states.append(encode_part(SnapshotPart(1, 0, 1, cursors, tuple(chunks), start_offset)))
    return InheritedState(start_offset, max(parent.last_time_us for parent in parents), tuple(states))


def new_shards(
    topic: str,
    plan: ReshardPlan,
    child_ids: Sequence[int],
    ledgers: Sequence[LedgerRecord | None],
    inherited: InheritedState,
    owner: Owner,
    now_us: int,
) -> tuple[NewShard, ...]:
    """The children as the transaction creates them, each with a ledger if there is one for it."""
    start = inherited.start_offset
    children = []
    for child_id, (first, last), ledger, state in zip(child_ids, plan.ranges, ledgers, inherited.states, strict=True):
        record = ShardRecord(
            child_id,
            topic,
            ShardState.OPEN,
            FIRST_EPOCH,
            owner,
            first,
            last,
            parents=tuple(parent.shard_id for parent in plan.parents),
            start_offset=start,
            segments=() if ledger is None else (Segment(ledger.ledger_id, start),),
            inline_cursors=state,
            created_us=now_us,
            floor_time_us=inherited.last_time_us,
        )
        children.append(NewShard(record, ledger))
    return tuple(children)


def expected_consumers(
    parents: Iterable[Mapping[str, Sequence[str]]], subscriptions: Iterable[SubscriptionRecord]
) -> dict[str, list[str]]:
    """The consumers that the children wait for, by subscription: those of streams, so that the same one becomes active.

    `parents`: those of each parent, in the order of their ids. Queues wait for none: no consumer holds messages of a
    child.
    """
    attached = list(parents)
    streams = [one.name for one in subscriptions if one.type is SubscriptionType.STREAM]
    return {name: list(dict.fromkeys(one for each in attached for one in each.get(name, ()))) for name in streams}
