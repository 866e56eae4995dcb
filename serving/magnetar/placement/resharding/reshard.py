"""Resharding (a split or merge): the initial state of the child shards, and what to do when the outcome is unknown.

The broker that owns all parents reshards them in one transaction. Before the transaction nothing has changed. After it,
the parents are sealed, and the children are complete and have an owner. No plan is stored, so a crash leaves nothing to
repair. The steps are:

1. Prepare: plan the children. The parents are served as usual.
2. Pause: the parents stop accepting messages. Messages already accepted are stored and acknowledged, and the data
   ledgers are closed.
3. Commit: run one transaction, which fails if any record that it replaces has changed.
4. Serve: open the children from memory and redirect producers to them. Consumers of the parents are unaffected.

Invariants:

1. Only the topic's record shows the outcome. The transaction compares and writes that record, and no other request uses
   the same child ids. A stale read can make an applied reshard look like a failed one. That is harmless: the broker
   then reopens the parents, finds them SEALED, and does not append to them.
2. Until the outcome is known, this broker makes no other change to the parents' records, because such a change would
   make the transaction fail.
3. To abort, the broker reopens the parents from their records. Reopening claims the parents again and so changes their
   records, which makes a delayed transaction fail.
4. A child starts at the highest end offset of its parents, and none of its messages is older than theirs. The offsets
   and publish times of a key therefore increase across all of its shards.
5. A child has a higher id than its parents, so sorting by id puts every shard after its parents.

Pure: this module does no I/O.
"""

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
from magnetar.shard.producers.frontier import steps_within
from magnetar.shard.producers.idempotency import AWAITS_PARENTS
from magnetar.shard.producers.inherited import ParentProducers, child_producers
from magnetar.shard.producers.snapshot import TooManyProducers, encode_frontiers, encode_within

FIRST_EPOCH = 1
"""The first epoch of a child shard. Its owner does not need to claim it."""

STATE_BYTES_MAX = 512 << 10
STATES_BYTES_MAX = 1_200_000
"""Size limits for the cursor and producer state of one child, and for that of all children together.

The limits are needed because this state is written in the reshard transaction.
"""


class NextStep(Enum):
    """What to do after a reshard transaction did not clearly succeed and the topic's record was read."""

    SERVE = "the split or merge was applied"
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
    """Decides from the topic's record whether the reshard was applied, and what to do next.

    Args:
        compared: The revision that the transaction compares.
        found: The topic's record, as read at `revision`.
        refused: Whether the store responded that a comparison failed.
    """
    if found is not None and is_applied(found, child_ids):
        return NextStep.SERVE
    if found is None or found.deleting:
        return NextStep.GIVE_UP
    if revision == compared:
        # The topic's record is unchanged. If the transaction was rejected, a parent's owner or this broker's session
        # must therefore have changed.
        return NextStep.GIVE_UP if refused else NextStep.SEND_AGAIN
    shards = [shard_of(found, parent.shard_id) for parent in plan.parents]
    is_open = not found.partitions and all(shard is not None and shard.state is ShardState.OPEN for shard in shards)
    return NextStep.BUILD_AGAIN if is_open else NextStep.GIVE_UP


def is_applied(record: TopicRecord, child_ids: Sequence[int]) -> bool:
    """Returns whether the children are in the layout, or were in it before a later reshard replaced them."""
    born = {child.shard_id for done in record.cuts for child in done.children}
    return child_ids[0] in born or shard_of(record, child_ids[0]) is not None


@dataclass(frozen=True, slots=True)
class EndedParent:
    """A parent shard that accepts no more messages.

    Attributes:
        end_offset: One past the shard's last offset.
        last_time_us: The publish time of its last message, or 0 if it had none.
        producers: The state of its producers.
        seeks: The number of seeks that its cursors have applied, by subscription id.
    """

    end_offset: int
    last_time_us: int
    producers: ParentProducers
    seeks: Mapping[int, int] = field(default_factory=dict)

    def seeks_of(self, subscription: SubscriptionRecord) -> int:
        """Returns the higher of the seek counts in the subscription's record and in this shard's cursor.

        A record that was restored from a backup may have the lower count. The child must not start with that count,
        because it treats its parent as fully consumed only if both have the same count.
        """
        return max(subscription.seeks, self.seeks.get(subscription.subscription_id, 0))


@dataclass(frozen=True, slots=True)
class InheritedState:
    """The initial state of the children. `states` has each child's cursors and producers, as in `inline_cursors`."""

    start_offset: int
    last_time_us: int
    states: tuple[bytes, ...]


def inherited_state(
    plan: ReshardPlan, parents: Sequence[EndedParent], subscriptions: Iterable[SubscriptionRecord], now_us: int
) -> InheritedState:
    """Computes the children's initial state. Raises CannotReshard if it does not fit into the transaction."""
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
        raise CannotReshard(
            "cannot split or merge because the topic has too many subscriptions: delete unused ones "
            f"(subscriptions=`{len(cursors)}`)"
        )
    states, steps = [], [step for parent in parents for step in parent.producers.frontiers]
    for first_slot, last_slot in plan.ranges:
        producers = child_producers([parent.producers for parent in parents], first_slot, last_slot)
        frontiers = encode_frontiers(list(steps_within(steps, first_slot, last_slot)))
        try:
            chunks = frontiers + encode_within(producers, max(0, capacity - sum(map(len, frontiers))), now_us)
        except TooManyProducers as many:
            raise CannotReshard(
                f"{many.producers} producers use shard {plan.parents[0].shard_id}, but the new shards can inherit the "
                f"deduplication state of only about {many.fitting}: split the shard into fewer parts, or close "
                "producers"
            ) from None
        if any(parent.producers.has_idempotency_keys for parent in parents):
            chunks.append(AWAITS_PARENTS)
        states.append(encode_part(SnapshotPart(1, 0, 1, cursors, tuple(chunks), start_offset)))
    return InheritedState(start_offset, max(parent.last_time_us for parent in parents), tuple(states))


def new_shards(
    topic: TopicRecord,
    plan: ReshardPlan,
    child_ids: Sequence[int],
    ledgers: Sequence[LedgerRecord | None],
    inherited: InheritedState,
    owner: Owner,
    now_us: int,
) -> tuple[NewShard, ...]:
    """Returns the child shards for the transaction to create, each with its first ledger if one was planned."""
    start = inherited.start_offset
    children = []
    for child_id, (first, last), ledger, state in zip(child_ids, plan.ranges, ledgers, inherited.states, strict=True):
        record = ShardRecord(
            child_id,
            topic.topic,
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
            exclusivity=topic.exclusivity,
            merged_at=start if len(plan.parents) > 1 else 0,
        )
        children.append(NewShard(record, ledger))
    return tuple(children)


def expected_consumers(
    parents: Iterable[Mapping[str, Sequence[str]]], subscriptions: Iterable[SubscriptionRecord]
) -> dict[str, list[str]]:
    """Returns the consumers that the children wait for, by subscription.

    Children wait for the consumers of stream subscriptions, so that the same consumer becomes active. Queue
    subscriptions do not wait, because no consumer holds messages of a child.

    Args:
        parents: The consumers of each parent, in order of shard id.
    """
    attached = list(parents)
    streams = [one.name for one in subscriptions if one.type is SubscriptionType.STREAM]
    return {name: list(dict.fromkeys(one for each in attached for one in each.get(name, ()))) for name in streams}
