"""Encodes and decodes the stored form of each metadata record.

Records are stored as the protobuf messages in `metadata.proto`. Decoding is strict: anything other than a complete,
valid record raises DamagedRecord. Unknown fields from a newer version are accepted and dropped.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, fields
from enum import Enum
from itertools import pairwise
from typing import Any, cast

from google.protobuf.message import DecodeError, Message

from magnetar.metadata.model.access_records import PortRisk
from magnetar.metadata.model.controls import controls_from_message, controls_to_message
from magnetar.metadata.model.records import (
    COPY_BYTES_PER_S,
    NEVER_LINKED,
    NO_ARCHIVE,
    NO_ENTRY,
    NOT_COMPACTED,
    Anchor,
    Archive,
    AtOffset,
    AtOffsets,
    AtTime,
    AutoScaling,
    BookieRegistration,
    BookieState,
    BrokerRegistration,
    Cleanup,
    CompactionState,
    Cookie,
    CopyClaim,
    CopyMove,
    CopyOperation,
    CopyReason,
    CopyTask,
    CursorMove,
    Drain,
    Drained,
    Exchange,
    Exclusivity,
    FormerShard,
    Fragment,
    GeoPolicy,
    GeoSubscription,
    Goal,
    LayoutShard,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    LinkState,
    Loss,
    LostTail,
    Move,
    MoveState,
    Operation,
    OperationState,
    Owner,
    PlacementPolicy,
    Policy,
    ProducerRecord,
    QuotaAction,
    RackMode,
    RepairSettings,
    Replicas,
    ReplicationState,
    Reshard,
    ReshardedShard,
    ReshardKind,
    Restored,
    RestoredEnd,
    RetentionPolicy,
    Scaling,
    ScalingPolicy,
    Segment,
    ShardMove,
    ShardOperation,
    ShardRecord,
    ShardState,
    StartPosition,
    SubscriptionRecord,
    SubscriptionType,
    TieringPolicy,
    TimestampBounds,
    TombstoneMark,
    TopicLink,
    TopicPurpose,
    TopicRecord,
)
from magnetar.v1 import metadata_pb2 as pb
from magnetar.wire.filters import Filter, filter_to_messages
from magnetar.wire.slots import SLOTS

PRODUCER_ID_BYTES = 16
COUNTER_DIGITS_MAX = 20

_NO_POLICY = Policy()
_NEVER_SCALED = Scaling()


class DamagedRecord(ValueError):
    """A stored value is not a valid record of its kind."""


def parse_record[M: Message](message_class: type[M], data: bytes) -> M:
    """Parses a stored protobuf message. Raises DamagedRecord."""
    try:
        return message_class.FromString(data)
    except DecodeError as error:
        raise DamagedRecord(f"a stored record cannot be parsed: kind=`{message_class.DESCRIPTOR.name}`") from error


def enum_of[E: Enum](enum_class: type[E], value: int) -> E:
    try:
        return enum_class(value)
    except ValueError:
        raise DamagedRecord(
            f"a stored record holds an unknown value: kind=`{enum_class.__name__}` value=`{value}`"
        ) from None


def _check(holds: bool, kind: str, what: str) -> None:
    if not holds:
        raise DamagedRecord(f"a stored record is inconsistent: kind=`{kind}` field=`{what}`")


def _slots_are_valid(first: int, last: int) -> bool:
    return 0 <= first <= last < SLOTS


# Shards.


def _segment_to_message(segment: Segment) -> pb.Segment:
    bounds = segment.timestamps
    return pb.Segment(
        ledger_id=segment.ledger_id,
        first_offset=segment.first_offset,
        first_time_us=segment.first_time_us,
        messages=segment.messages,
        bytes=segment.bytes,
        timestamps=None if bounds is None else pb.TimestampBounds(max_ms=bounds.max_ms, ahead_ms=bounds.ahead_ms),
        merge=segment.merge,
        trimmed=segment.trimmed,
        erased=segment.erased,
    )


def _segment_from_message(message: pb.Segment) -> Segment:
    _check(message.ledger_id > 0, "Segment", "no ledger")
    bounds = message.timestamps if message.HasField("timestamps") else None
    return Segment(
        ledger_id=message.ledger_id,
        first_offset=message.first_offset,
        first_time_us=message.first_time_us,
        messages=message.messages,
        bytes=message.bytes,
        timestamps=None if bounds is None else TimestampBounds(bounds.max_ms, bounds.ahead_ms),
        merge=message.merge,
        trimmed=message.trimmed,
        erased=message.erased,
    )


def archive_to_message(archive: Archive) -> pb.ArchiveRange:
    return pb.ArchiveRange(**asdict(archive))


def archive_from_message(message: pb.ArchiveRange) -> Archive:
    _check(message.first <= message.next, "ArchiveRange", "object numbers")
    return Archive(*(getattr(message, field.name) for field in fields(Archive)))


def _compaction_to_message(state: CompactionState) -> pb.CompactionState | None:
    return None if state == NOT_COMPACTED else pb.CompactionState(**asdict(state))


def _compaction_from_message(message: pb.CompactionState) -> CompactionState:
    marks = tuple(TombstoneMark(mark.offset, mark.time_us) for mark in message.marks)
    return CompactionState(
        message.next_ledger,
        message.compacted_to,
        message.rewritten_to,
        message.rewrites,
        message.purged_to,
        marks,
        message.is_emptied,
        message.sent_to,
        message.sent_origin,
        message.routed_to,
        message.routed_by,
        message.routed_among,
        tuple(message.superseded),
        message.uncertain_below,
        message.uncompared_us,
        message.merges,
    )


def encode_shard(record: ShardRecord) -> bytes:
    owner = record.owner
    return pb.ShardRecord(
        shard_id=record.shard_id,
        topic=record.topic,
        state=cast("pb.ShardState", record.state.value),
        epoch=record.epoch,
        owner=None if owner is None else pb.Owner(broker_id=owner.broker_id, session=owner.session),
        first_slot=record.first_slot,
        last_slot=record.last_slot,
        parents=record.parents,
        start_offset=record.start_offset,
        segments=[_segment_to_message(segment) for segment in record.segments],
        first_page=record.first_page,
        pages=record.pages,
        next_ledger=record.next_ledger,
        cursor_ledger=record.cursor_ledger,
        next_cursor=record.next_cursor,
        inline_cursors=record.inline_cursors,
        created_us=record.created_us,
        floor_time_us=record.floor_time_us,
        kept_from=record.kept_from,
        lost_ends=record.lost_ends,
        kept_ends=record.kept_ends,
        restored_ends=[pb.RestoredEnd(skips=end.skips, offset=end.offset) for end in record.restored_ends],
        archive=archive_to_message(record.archive) if record.archive.next else None,
        compaction=_compaction_to_message(record.compaction),
        added=record.added,
        merged_at=record.merged_at,
        exclusive_epoch=record.exclusivity.epoch,
        exclusive=record.exclusivity.is_exclusive,
    ).SerializeToString(deterministic=True)


def decode_shard(data: bytes) -> ShardRecord:
    message = parse_record(pb.ShardRecord, data)
    _check(message.shard_id > 0, "ShardRecord", "no id")
    _check(_slots_are_valid(message.first_slot, message.last_slot), "ShardRecord", "slot range")
    owner = None
    if message.HasField("owner"):
        _check(message.owner.broker_id != "" and message.owner.session > 0, "ShardRecord", "owner without a session")
        owner = Owner(message.owner.broker_id, message.owner.session)
    return ShardRecord(
        shard_id=message.shard_id,
        topic=message.topic,
        state=enum_of(ShardState, message.state),
        epoch=message.epoch,
        owner=owner,
        first_slot=message.first_slot,
        last_slot=message.last_slot,
        parents=tuple(message.parents),
        start_offset=message.start_offset,
        segments=tuple(_segment_from_message(segment) for segment in message.segments),
        first_page=message.first_page,
        pages=message.pages,
        next_ledger=message.next_ledger,
        cursor_ledger=message.cursor_ledger,
        next_cursor=message.next_cursor,
        inline_cursors=message.inline_cursors,
        created_us=message.created_us,
        floor_time_us=message.floor_time_us,
        kept_from=message.kept_from,
        lost_ends=message.lost_ends,
        kept_ends=message.kept_ends,
        restored_ends=tuple(
            RestoredEnd(end.skips, end.offset if end.HasField("offset") else None) for end in message.restored_ends
        ),
        archive=archive_from_message(message.archive) if message.HasField("archive") else NO_ARCHIVE,
        compaction=_compaction_from_message(message.compaction) if message.HasField("compaction") else NOT_COMPACTED,
        added=message.added,
        merged_at=message.merged_at,
        exclusivity=Exclusivity(message.exclusive_epoch, message.exclusive),
    )


def encode_page(segments: Sequence[Segment]) -> bytes:
    message = pb.SegmentPage(segments=[_segment_to_message(segment) for segment in segments])
    return message.SerializeToString(deterministic=True)


def decode_page(data: bytes) -> tuple[Segment, ...]:
    return tuple(_segment_from_message(segment) for segment in parse_record(pb.SegmentPage, data).segments)


# Ledgers.


def encode_ledger(record: LedgerRecord) -> bytes:
    return pb.LedgerRecord(
        ledger_id=record.ledger_id,
        shard_id=record.shard_id,
        purpose=cast("pb.LedgerPurpose", record.purpose.value),
        state=cast("pb.LedgerState", record.state.value),
        epoch=record.epoch,
        token=record.token,
        write_quorum=record.write_quorum,
        ack_quorum=record.ack_quorum,
        fragments=[pb.Fragment(first_entry=f.first_entry, bookies=f.bookies) for f in record.fragments],
        last_entry=record.last_entry,
        length=record.length,
        created_us=record.created_us,
        copy=None if record.copy is None else _claim_to_message(record.copy),
        possible_bookies=record.possible_bookies,
        rack_members_max=record.rack_members_max,
        racks=dict(record.racks),
        merged=None if record.merged is None else _segment_to_message(record.merged),
        offset_reuses=record.offset_reuses,
    ).SerializeToString(deterministic=True)


def decode_ledger(data: bytes) -> LedgerRecord:
    message = parse_record(pb.LedgerRecord, data)
    record = LedgerRecord(
        ledger_id=message.ledger_id,
        shard_id=message.shard_id,
        purpose=enum_of(LedgerPurpose, message.purpose),
        state=enum_of(LedgerState, message.state),
        epoch=message.epoch,
        token=message.token,
        write_quorum=message.write_quorum,
        ack_quorum=message.ack_quorum,
        fragments=tuple(Fragment(f.first_entry, tuple(f.bookies)) for f in message.fragments),
        last_entry=message.last_entry,
        length=message.length,
        created_us=message.created_us,
        copy=_claim_from_message(message.copy) if message.HasField("copy") else None,
        possible_bookies=tuple(message.possible_bookies),
        rack_members_max=message.rack_members_max,
        racks=tuple(sorted(message.racks.items())),
        merged=_segment_from_message(message.merged) if message.HasField("merged") else None,
        offset_reuses=message.offset_reuses,
    )
    _check_ledger(record)
    return record


def _claim_to_message(claim: CopyClaim) -> pb.CopyClaim:
    return pb.CopyClaim(target=claim.target, replaces=claim.replaces, mark=claim.mark, since_us=claim.since_us)


def _claim_from_message(message: pb.CopyClaim) -> CopyClaim:
    _check(message.target != "" and message.mark != b"", "CopyClaim", "no target or mark")
    return CopyClaim(message.target, message.replaces, message.mark, message.since_us)


def _check_ledger(record: LedgerRecord) -> None:
    kind = "LedgerRecord"
    fragments = record.fragments
    _check(record.ledger_id > 0 and record.shard_id > 0, kind, "no id")
    _check(record.last_entry >= NO_ENTRY, kind, "last entry")
    _check(len(fragments) > 0 and fragments[0].first_entry == 0, kind, "no first fragment")
    ensemble_size = len(fragments[0].bookies)
    _check(all(len(f.bookies) == ensemble_size for f in fragments), kind, "ensembles of different sizes")
    _check(ensemble_size >= record.write_quorum >= record.ack_quorum >= 1, kind, "quorums")
    starts = [f.first_entry for f in fragments]
    _check(all(a < b for a, b in pairwise(starts)), kind, "order of fragments")


# Copy tasks, and the drained or lost bookies that cause them.


def encode_copy(task: CopyTask) -> bytes:
    return pb.CopyTask(
        ledger_id=task.ledger_id,
        place=task.replica_slot,
        target=task.target,
        reason=cast("pb.CopyReason", task.reason.value),
        operation=task.operation,
        first_entry=task.first_entry,
        last_entry=task.last_entry,
        created_us=task.created_us,
        problem=task.problem,
        size_bytes=task.size_bytes,
        ack_quorum=task.ack_quorum,
    ).SerializeToString(deterministic=True)


def decode_copy(data: bytes) -> CopyTask:
    message = parse_record(pb.CopyTask, data)
    _check(message.ledger_id > 0, "CopyTask", "no ledger")
    _check(message.last_entry >= NO_ENTRY, "CopyTask", "last entry")
    return CopyTask(
        ledger_id=message.ledger_id,
        replica_slot=message.place,
        target=message.target,
        reason=enum_of(CopyReason, message.reason),
        operation=message.operation,
        first_entry=message.first_entry,
        last_entry=message.last_entry,
        created_us=message.created_us,
        problem=message.problem,
        size_bytes=message.size_bytes,
        ack_quorum=message.ack_quorum,
    )


def encode_drain(drain: Drain) -> bytes:
    message = pb.Drain(bookie_id=drain.bookie_id, since_us=drain.since_us, operation=drain.operation)
    return message.SerializeToString(deterministic=True)


def decode_drain(data: bytes) -> Drain:
    message = parse_record(pb.Drain, data)
    _check(message.bookie_id != "", "Drain", "no bookie")
    return Drain(message.bookie_id, message.since_us, message.operation)


def encode_loss(loss: Loss) -> bytes:
    message = pb.Loss(
        bookie_id=loss.bookie_id, since_us=loss.since_us, given_up=loss.given_up, address=loss.address, rack=loss.rack
    )
    return message.SerializeToString(deterministic=True)


def decode_loss(data: bytes) -> Loss:
    message = parse_record(pb.Loss, data)
    _check(message.bookie_id != "", "Loss", "no bookie")
    return Loss(message.bookie_id, message.since_us, message.given_up, message.address, message.rack)


def encode_repair(settings: RepairSettings) -> bytes:
    return pb.RepairSettings(
        enabled=settings.enabled,
        delay_s=settings.delay_s,
        bytes_per_s=settings.bytes_per_s or COPY_BYTES_PER_S,
        adaptive=settings.bytes_per_s is None,
        maintenance_until_us=dict(settings.maintenance),
        keep_deleted_s=settings.keep_deleted_s,
    ).SerializeToString(deterministic=True)


def decode_repair(data: bytes) -> RepairSettings:
    message = parse_record(pb.RepairSettings, data)
    _check(0 <= message.delay_s < math.inf, "RepairSettings", "delay")
    _check(message.bytes_per_s > 0, "RepairSettings", "rate")
    maintenance = tuple(sorted(message.maintenance_until_us.items()))
    bytes_per_s = None if message.adaptive else message.bytes_per_s
    return RepairSettings(message.enabled, message.delay_s, bytes_per_s, maintenance, message.keep_deleted_s)


# Rebalancing.


def encode_operation(operation: Operation) -> bytes:
    """Encodes either kind of operation. A ShardOperation is stored with GOAL_BROKERS and without sizes."""
    message = pb.Operation(
        operation_id=operation.operation_id,
        state=cast("pb.OperationState", operation.state.value),
        revision=operation.revision,
        moves=operation.moves,
        pages=operation.pages,
        mark=operation.mark,
        rollback_of=operation.rollback_of,
        created_us=operation.created_us,
        updated_us=operation.updated_us,
        ended_us=operation.ended_us,
        moves_done=operation.moves_done,
        moves_skipped=operation.moves_skipped,
        problems=operation.problems,
    )
    if isinstance(operation, CopyOperation):
        message.goal = cast("pb.Goal", operation.goal.value)
        message.bytes_per_s = operation.bytes_per_s
        message.size_bytes = operation.size_bytes
        message.bytes_done = operation.bytes_done
        message.bytes_skipped = operation.bytes_skipped
        message.rate = operation.copied_bytes_per_s
        message.trigger = operation.trigger
        message.adaptive = operation.adaptive
    else:
        assert isinstance(operation, ShardOperation)
        message.goal = pb.GOAL_BROKERS
        message.rate = operation.shards_per_s
    return message.SerializeToString(deterministic=True)


def decode_operation(data: bytes) -> Operation:
    message = parse_record(pb.Operation, data)
    _check(message.operation_id != "" and message.mark != b"", "Operation", "no id or mark")
    of_shards = message.goal == pb.GOAL_BROKERS
    _check((message.bytes_per_s > 0) != of_shards, "Operation", "rate")
    common: dict[str, Any] = {
        "operation_id": message.operation_id,
        "state": enum_of(OperationState, message.state),
        "revision": message.revision,
        "moves": message.moves,
        "pages": message.pages,
        "mark": message.mark,
        "rollback_of": message.rollback_of,
        "created_us": message.created_us,
        "updated_us": message.updated_us,
        "ended_us": message.ended_us,
        "moves_done": message.moves_done,
        "moves_skipped": message.moves_skipped,
        "problems": tuple(message.problems),
    }
    if of_shards:
        return ShardOperation(**common, shards_per_s=message.rate)
    return CopyOperation(
        **common,
        goal=enum_of(Goal, message.goal),
        bytes_per_s=message.bytes_per_s,
        size_bytes=message.size_bytes,
        bytes_done=message.bytes_done,
        bytes_skipped=message.bytes_skipped,
        copied_bytes_per_s=message.rate,
        trigger=message.trigger,
        adaptive=message.adaptive,
    )


def encode_moves(moves: Sequence[Move]) -> bytes:
    """Encodes a page of a rebalance's moves.

    Each server name is stored only once, because a page has up to a thousand moves between the same few servers.
    """
    names = sorted({name for move in moves for name in (move.source, move.target)})
    numbers = {name: number for number, name in enumerate(names)}
    return pb.MovePage(bookies=names, moves=[_move_to_message(move, numbers) for move in moves]).SerializeToString(
        deterministic=True
    )


def decode_moves(data: bytes) -> tuple[Move, ...]:
    message = parse_record(pb.MovePage, data)
    names = message.bookies
    return tuple(_move_from_message(move, names) for move in message.moves)


def _move_to_message(move: Move, numbers: Mapping[str, int]) -> pb.Move:
    message = pb.Move(
        source=numbers[move.source],
        target=numbers[move.target],
        state=cast("pb.MoveState", move.state.value),
        reason=move.reason,
        wanted=_replicas_to_message(move.wanted) if isinstance(move, CopyMove) else None,
    )
    if isinstance(move, ShardMove):
        message.shard_id = move.shard_id
    else:
        message.ledger_id, message.size_bytes = move.ledger_id, move.size_bytes
    return message


def _move_from_message(message: pb.Move, names: Sequence[str]) -> Move:
    _check((message.ledger_id > 0) != (message.shard_id > 0), "Move", "neither ledger nor shard, or both")
    _check(max(message.source, message.target) < len(names), "Move", "no such bookie")
    source, target = names[message.source], names[message.target]
    state = enum_of(MoveState, message.state)
    if message.shard_id:
        return ShardMove(message.shard_id, source, target, state, message.reason)
    wanted = _replicas_from_message(message.wanted)
    return CopyMove(message.ledger_id, source, target, message.size_bytes, state, message.reason, wanted)


# Topics, subscriptions, producers.


def encode_topic(record: TopicRecord) -> bytes:
    return pb.TopicRecord(
        topic=record.topic,
        layout_epoch=record.layout_epoch,
        shards=[
            pb.LayoutShard(
                shard_id=shard.shard_id,
                first_slot=shard.first_slot,
                last_slot=shard.last_slot,
                state=cast("pb.ShardState", shard.state.value),
                parents=shard.parents,
                born_epoch=shard.born_epoch,
                added=shard.added,
            )
            for shard in record.shards
        ],
        created_us=record.created_us,
        deleting=record.deleting,
        scaling=None if record.scaling == Scaling() else _scaling_to_message(record.scaling),
        cuts=[_reshard_to_message(cut) for cut in record.cuts],
        by_use=record.by_use,
        policy=None if record.policy.scaling == ScalingPolicy() else scaling_policy_to_message(record.policy.scaling),
        keeping=_stored_retention(record.policy),
        placement=_stored_placement(record.policy),
        tiering=_stored_tiering(record.policy),
        geo=_stored_geo(record.policy),
        purpose=cast("pb.TopicPurpose", 0 if record.purpose is None else record.purpose.value),
        source=record.source,
        partitions=record.partitions,
        kafka_settings=dict(record.kafka_settings),
        exact_retention=record.exact_retention,
        created_by=record.created_by,
        used_by_pulsar=record.used_by_pulsar,
        is_partitioned=record.is_partitioned,
        replication_factor=record.replication_factor,
        has_pulsar_keys=record.has_pulsar_keys,
        has_kafka_placement=record.has_kafka_placement,
        restoring=record.restoring,
        restored_from=record.restored_from,
        hidden_from_patterns=record.hidden_from_patterns,
        former_shards=[
            pb.FormerShard(former_id=one.former_id, end_offset=one.end_offset, shard_id=one.shard_id, shift=one.shift)
            for one in record.former_shards
        ],
        lost_tails=[
            pb.LostTail(shard_id=one.shard_id, epoch=one.epoch, offset=one.offset, leader_epoch=one.leader_epoch)
            for one in record.lost_tails
        ],
        exclusive_epoch=record.exclusivity.epoch,
        exclusive=record.exclusivity.is_exclusive,
        link=None if record.geo == NEVER_LINKED else _link_to_message(record.geo),
    ).SerializeToString(deterministic=True)


def decode_topic(data: bytes) -> TopicRecord:
    message = parse_record(pb.TopicRecord, data)
    _check(message.topic != "", "TopicRecord", "no name")
    return TopicRecord(
        topic=message.topic,
        layout_epoch=message.layout_epoch,
        shards=tuple(_layout_shard_from_message(shard) for shard in message.shards),
        created_us=message.created_us,
        deleting=message.deleting,
        scaling=_scaling_from_message(message.scaling) if message.HasField("scaling") else _NEVER_SCALED,
        cuts=tuple(_reshard_from_message(cut) for cut in message.cuts),
        by_use=message.by_use,
        policy=_topic_policy(message),
        purpose=enum_of(TopicPurpose, message.purpose) if message.purpose else None,
        source=message.source,
        partitions=message.partitions,
        kafka_settings=tuple(sorted(message.kafka_settings.items())),
        exact_retention=message.exact_retention,
        created_by=message.created_by,
        used_by_pulsar=message.used_by_pulsar,
        is_partitioned=message.is_partitioned,
        replication_factor=message.replication_factor,
        has_pulsar_keys=message.has_pulsar_keys,
        has_kafka_placement=message.has_kafka_placement,
        restoring=message.restoring,
        restored_from=tuple(message.restored_from),
        hidden_from_patterns=message.hidden_from_patterns,
        former_shards=tuple(
            FormerShard(one.former_id, one.end_offset, one.shard_id, one.shift) for one in message.former_shards
        ),
        lost_tails=tuple(LostTail(one.shard_id, one.epoch, one.offset, one.leader_epoch) for one in message.lost_tails),
        exclusivity=Exclusivity(message.exclusive_epoch, message.exclusive),
        geo=_link_from_message(message.link) if message.HasField("link") else NEVER_LINKED,
    )


def _topic_policy(message: pb.TopicRecord) -> Policy:
    """Decodes a topic's policy. Most topics have none, and building an empty one would double the time to decode."""
    if not any(map(message.HasField, ("policy", "keeping", "placement", "tiering", "geo"))):
        return _NO_POLICY
    return Policy(
        scaling_policy_from_message(message.policy),
        retention_policy_from_message(message.keeping),
        placement_policy_from_message(message.placement),
        tiering_policy_from_message(message.tiering),
        geo_policy_from_message(message.geo),
    )


def _link_to_message(link: TopicLink) -> pb.TopicLink:
    return pb.TopicLink(
        state=cast("pb.LinkState", link.state.value),
        link_id=link.link_id,
        peer_origins=link.peer_origins,
        is_diverged=link.is_diverged,
        conflict=link.conflict,
        held_before_us=link.held_before_us,
        archived_us=link.archived_us,
        gaps=dict(link.gaps),
    )


def _link_from_message(message: pb.TopicLink) -> TopicLink:
    state = enum_of(LinkState, message.state)
    _check(state is not LinkState.PAIRED or len(message.peer_origins) > 0, "TopicLink", "no origin")
    return TopicLink(
        state,
        message.link_id,
        tuple(message.peer_origins),
        message.is_diverged,
        message.conflict,
        message.held_before_us,
        message.archived_us,
        tuple(sorted(message.gaps.items())),
    )


def _layout_shard_from_message(message: pb.LayoutShard) -> LayoutShard:
    _check(message.shard_id > 0, "LayoutShard", "no id")
    _check(_slots_are_valid(message.first_slot, message.last_slot), "LayoutShard", "slot range")
    return LayoutShard(
        shard_id=message.shard_id,
        first_slot=message.first_slot,
        last_slot=message.last_slot,
        state=enum_of(ShardState, message.state),
        parents=tuple(message.parents),
        born_epoch=message.born_epoch,
        added=message.added,
    )


def _scaling_to_message(scaling: Scaling) -> pb.Scaling:
    return pb.Scaling(
        split_us=scaling.split_us, merged_us=scaling.merged_us, quiet_s=scaling.quiet_s, quiet_us=scaling.quiet_us
    )


def _scaling_from_message(message: pb.Scaling) -> Scaling:
    return Scaling(message.split_us, message.merged_us, message.quiet_s, message.quiet_us)


def scaling_policy_to_message(policy: ScalingPolicy) -> pb.ScalingPolicy:
    return pb.ScalingPolicy(
        auto=cast("pb.AutoScaling", 0 if policy.auto is None else policy.auto.value),
        min_shards=policy.min_shards,
        max_shards=policy.max_shards,
        split_above=policy.split_above,
    )


def scaling_policy_from_message(message: pb.ScalingPolicy) -> ScalingPolicy:
    auto = enum_of(AutoScaling, message.auto) if message.auto else None
    return ScalingPolicy(auto, message.min_shards, message.max_shards, message.split_above)


def retention_policy_to_message(policy: RetentionPolicy) -> pb.KeepingPolicy:
    return pb.KeepingPolicy(
        retention_us=policy.retention_us,
        retention_bytes=policy.retention_bytes,
        ttl_us=policy.ttl_us,
        quota_bytes=policy.quota_bytes,
        quota_action=cast("pb.QuotaAction", 0 if policy.quota_action is None else policy.quota_action.value),
        expire_subscriptions_us=policy.expire_subscriptions_us,
        cleanup=cast("pb.Cleanup", 0 if policy.cleanup is None else policy.cleanup.value),
        compaction_lag_us=policy.compaction_lag_us,
        compaction_max_lag_us=policy.compaction_max_lag_us,
        compaction_ratio=policy.compaction_ratio,
        tombstone_retention_us=policy.tombstone_retention_us,
        compare_keys=cast("bool", policy.compare_keys),  # None leaves the field unset.
        erase_deleted=cast("bool", policy.erase_deleted),
        idempotency_window_us=policy.idempotency_window_us,
        pulsar_deduplication=cast("bool", policy.pulsar_deduplication),
        pulsar_schemas=policy.pulsar_schemas,
        max_message_bytes=policy.max_message_bytes,
    )


def retention_policy_from_message(message: pb.KeepingPolicy) -> RetentionPolicy:
    def given(name: str) -> int | None:
        return getattr(message, name) if message.HasField(name) else None

    return RetentionPolicy(
        retention_us=given("retention_us"),
        retention_bytes=given("retention_bytes"),
        ttl_us=given("ttl_us"),
        quota_bytes=given("quota_bytes"),
        quota_action=enum_of(QuotaAction, message.quota_action) if message.quota_action else None,
        expire_subscriptions_us=given("expire_subscriptions_us"),
        cleanup=enum_of(Cleanup, message.cleanup) if message.cleanup else None,
        compaction_lag_us=given("compaction_lag_us"),
        compaction_max_lag_us=given("compaction_max_lag_us"),
        compaction_ratio=given("compaction_ratio"),
        tombstone_retention_us=given("tombstone_retention_us"),
        erase_deleted=message.erase_deleted if message.HasField("erase_deleted") else None,
        compare_keys=message.compare_keys if message.HasField("compare_keys") else None,
        max_message_bytes=given("max_message_bytes"),
        idempotency_window_us=given("idempotency_window_us"),
        pulsar_deduplication=message.pulsar_deduplication if message.HasField("pulsar_deduplication") else None,
        pulsar_schemas=message.pulsar_schemas if message.HasField("pulsar_schemas") else None,
    )


def _stored_retention(policy: Policy) -> pb.KeepingPolicy | None:
    return None if policy.keeping == RetentionPolicy() else retention_policy_to_message(policy.keeping)


def placement_policy_to_message(policy: PlacementPolicy) -> pb.PlacementPolicy:
    message = pb.PlacementPolicy(racks=cast("pb.RackMode", 0 if policy.racks is None else policy.racks.value))
    if policy.replicas is not None:
        message.replicas.ensemble_size = policy.replicas.ensemble_size
        message.replicas.write_quorum = policy.replicas.write_quorum
        message.replicas.ack_quorum = policy.replicas.ack_quorum
    return message


def placement_policy_from_message(message: pb.PlacementPolicy) -> PlacementPolicy:
    given = message.replicas
    return PlacementPolicy(
        Replicas(given.ensemble_size, given.write_quorum, given.ack_quorum) if message.HasField("replicas") else None,
        enum_of(RackMode, message.racks) if message.racks else None,
    )


def _stored_placement(policy: Policy) -> pb.PlacementPolicy | None:
    return None if policy.placement == PlacementPolicy() else placement_policy_to_message(policy.placement)


def tiering_policy_to_message(policy: TieringPolicy) -> pb.TieringPolicy:
    return pb.TieringPolicy(**asdict(policy))


def tiering_policy_from_message(message: pb.TieringPolicy) -> TieringPolicy:
    return TieringPolicy(**{field.name: value for field, value in message.ListFields()})


def _stored_tiering(policy: Policy) -> pb.TieringPolicy | None:
    return None if policy.tiering == TieringPolicy() else tiering_policy_to_message(policy.tiering)


def geo_policy_to_message(policy: GeoPolicy) -> pb.GeoPolicy:
    message = pb.GeoPolicy(subscriptions=policy.geo_subscriptions)
    if policy.geo is not None:
        message.replicated = policy.geo
    return message


def geo_policy_from_message(message: pb.GeoPolicy) -> GeoPolicy:
    return GeoPolicy(
        message.replicated if message.HasField("replicated") else None,
        message.subscriptions if message.HasField("subscriptions") else None,
    )


def _stored_geo(policy: Policy) -> pb.GeoPolicy | None:
    return None if policy.geo == GeoPolicy() else geo_policy_to_message(policy.geo)


def encode_policy(policy: Policy) -> bytes:
    message = pb.Policy(
        scaling=scaling_policy_to_message(policy.scaling),
        keeping=_stored_retention(policy),
        placement=_stored_placement(policy),
        tiering=_stored_tiering(policy),
        geo=_stored_geo(policy),
    )
    return message.SerializeToString(deterministic=True)


def decode_policy(data: bytes) -> Policy:
    message = parse_record(pb.Policy, data)
    return Policy(
        scaling_policy_from_message(message.scaling),
        retention_policy_from_message(message.keeping),
        placement_policy_from_message(message.placement),
        tiering_policy_from_message(message.tiering),
        geo_policy_from_message(message.geo),
    )


def _reshard_to_message(cut: Reshard) -> pb.Cut:
    def shards(cut_shards: Sequence[ReshardedShard]) -> list[pb.CutShard]:
        return [pb.CutShard(shard_id=s.shard_id, first_slot=s.first_slot, last_slot=s.last_slot) for s in cut_shards]

    return pb.Cut(
        time_us=cut.time_us,
        kind=cast("pb.CutKind", cut.kind.value),
        reason=cut.reason,
        mark=cut.mark,
        parents=shards(cut.parents),
        children=shards(cut.children),
    )


def _reshard_from_message(message: pb.Cut) -> Reshard:
    _check(len(message.parents) > 0 and len(message.children) > 0, "Cut", "no parents or children")
    return Reshard(
        time_us=message.time_us,
        kind=enum_of(ReshardKind, message.kind),
        reason=message.reason,
        mark=message.mark,
        parents=tuple(ReshardedShard(s.shard_id, s.first_slot, s.last_slot) for s in message.parents),
        children=tuple(ReshardedShard(s.shard_id, s.first_slot, s.last_slot) for s in message.children),
    )


def start_position_to_message(start: StartPosition) -> pb.StartPosition:
    if isinstance(start, AtOffset):
        return pb.StartPosition(offset=start.offset)
    if isinstance(start, AtOffsets):
        return pb.StartPosition(shards=pb.ShardOffsets(offsets=dict(start.offsets)))
    if isinstance(start, AtTime):
        return pb.StartPosition(time_us=start.time_us)
    return pb.StartPosition(earliest=start is not Anchor.LATEST, unfinished=start is Anchor.UNFINISHED)


def start_position_from_message(message: pb.StartPosition) -> StartPosition:
    """Converts a message to a start position. A message with no position set means LATEST."""
    kind = message.WhichOneof("position")
    if kind == "offset":
        return AtOffset(message.offset)
    if kind == "shards":
        return AtOffsets(tuple(sorted(message.shards.offsets.items())))
    if kind == "time_us":
        return AtTime(message.time_us)
    if message.unfinished:
        return Anchor.UNFINISHED
    return Anchor.EARLIEST if message.earliest else Anchor.LATEST


def encode_subscription(record: SubscriptionRecord) -> bytes:
    return pb.SubscriptionRecord(
        topic=record.topic,
        name=record.name,
        subscription_id=record.subscription_id,
        type=cast("pb.SubscriptionType", record.type.value),
        start=start_position_to_message(record.start),
        created_us=record.created_us,
        layout_epoch=record.layout_epoch,
        begun_us=record.begun_us,
        seeks=record.seeks,
        seek_marks=record.seek_marks,
        used_us=record.used_us,
        geo=None if record.geo is None else _geo_subscription_to_message(record.geo),
        is_local=record.is_local,
        exchange_term=record.exchange.term,
        exchange_revision=record.exchange.revision,
        key_order_changes=record.key_order_changes,
        is_key_order_protected=record.is_key_order_protected,
        where=filter_to_messages(record.where),
        excluded_shards=record.excluded_shards,
        may_change_type=record.may_change_type,
        filter_changes=record.filter_changes,
        former_filters=[{"where": filter_to_messages(one)} for one in record.former_filters],
        controls=controls_to_message(record.controls),
        last_move=None if record.last_move is None else asdict(record.last_move),
    ).SerializeToString(deterministic=True)


def decode_subscription(data: bytes) -> SubscriptionRecord:
    message = parse_record(pb.SubscriptionRecord, data)
    _check(message.topic != "" and message.name != "", "SubscriptionRecord", "no name")
    move = message.last_move
    return SubscriptionRecord(
        topic=message.topic,
        name=message.name,
        subscription_id=message.subscription_id,
        type=enum_of(SubscriptionType, message.type),
        start=start_position_from_message(message.start),
        created_us=message.created_us,
        layout_epoch=message.layout_epoch,
        begun_us=message.begun_us,
        seeks=message.seeks,
        seek_marks=tuple(message.seek_marks),
        used_us=message.used_us,
        geo=_geo_subscription_from_message(message.geo) if message.HasField("geo") else None,
        is_local=message.is_local,
        exchange=Exchange(message.exchange_term, message.exchange_revision),
        key_order_changes=message.key_order_changes,
        is_key_order_protected=message.is_key_order_protected,
        where=_stored_filter(message.where),
        excluded_shards=tuple(message.excluded_shards),
        may_change_type=message.may_change_type,
        filter_changes=message.filter_changes,
        former_filters=tuple(_stored_filter(one.where) for one in message.former_filters),
        controls=controls_from_message(message.controls),
        last_move=CursorMove(move.time_us, move.only, move.is_seek) if move.only else None,
    )


def _stored_filter(conditions: Iterable[pb.FilterCondition]) -> Filter:
    return tuple((condition.property, tuple(condition.values)) for condition in conditions)


def _geo_subscription_to_message(geo: GeoSubscription) -> pb.GeoSubscription:
    return pb.GeoSubscription(
        replication_id=geo.replication_id,
        state=cast("pb.ReplicationState", geo.state.value),
        term=geo.term,
        is_copy=geo.is_copy,
        is_protected=geo.is_protected,
        marks=None if geo.marks is None else pb.ShardMarks(offsets=dict(geo.marks)),
        outputs=geo.outputs,
        exchanged_key_order=geo.exchanged_key_order,
        exchanged_controls=geo.exchanged_controls,
        lacks_controls=geo.lacks_controls,
    )


def _geo_subscription_from_message(message: pb.GeoSubscription) -> GeoSubscription:
    return GeoSubscription(
        replication_id=message.replication_id,
        state=enum_of(ReplicationState, message.state),
        term=message.term,
        is_copy=message.is_copy,
        is_protected=message.is_protected,
        marks=tuple(sorted(message.marks.offsets.items())) if message.HasField("marks") else None,
        outputs=tuple(message.outputs),
        exchanged_key_order=message.exchanged_key_order,
        exchanged_controls=message.exchanged_controls,
        lacks_controls=message.lacks_controls,
    )


def encode_drained(record: Drained) -> bytes:
    message = pb.Drained(seeks=record.seeks, except_slots=record.except_slots)
    return message.SerializeToString(deterministic=True)


def decode_drained(data: bytes) -> Drained:
    message = parse_record(pb.Drained, data)
    _check(len(message.except_slots) <= SLOTS // 8, "Drained", "slots")
    return Drained(message.seeks, message.except_slots)


def encode_producer(record: ProducerRecord) -> bytes:
    message = pb.ProducerRecord(producer_id=record.producer_id, epoch=record.epoch, noticed_us=record.noticed_us)
    return message.SerializeToString(deterministic=True)


def decode_producer(data: bytes) -> ProducerRecord:
    message = parse_record(pb.ProducerRecord, data)
    _check(len(message.producer_id) == PRODUCER_ID_BYTES, "ProducerRecord", "producer id")
    return ProducerRecord(producer_id=message.producer_id, epoch=message.epoch, noticed_us=message.noticed_us)


# Servers.


def encode_bookie(registration: BookieRegistration) -> bytes:
    return pb.BookieRegistration(
        bookie_id=registration.bookie_id,
        address=registration.address,
        rack=registration.rack,
        node=registration.node,
        state=cast("pb.BookieState", registration.state.value),
        disk_free_bytes=registration.disk_free_bytes,
        disk_total_bytes=registration.disk_total_bytes,
        ledger_floor=registration.ledger_floor,
        version=registration.version,
        http_address=registration.http_address,
        internal_address=registration.internal_address,
        plain_metadata=registration.plain_metadata,
        port_risk=cast("pb.PortRisk", registration.port_risk.value),
        notices=registration.notices,
        gaps_known=registration.gaps_known,
        unknown_copies=registration.unknown_copies,
        unknown_uncounted=registration.unknown_uncounted,
        unknown_bytes=registration.unknown_bytes,
        keep_deleted_s=registration.keep_deleted_s,
        disk_kept_bytes=registration.disk_kept_bytes,
        undo_from_us=registration.undo_from_us,
        history_from_us=registration.history_from_us,
        disk_full_in_s=registration.disk_full_in_s,
        disk_stored_bytes=registration.disk_stored_bytes,
        disk_garbage_bytes=registration.disk_garbage_bytes,
        disk_reserve_bytes=registration.disk_reserve_bytes,
        disk_id=registration.disk_id,
        unreached_by=registration.unreached_by,
        wal_disk_full=registration.wal_disk_full,
        cordoned=registration.cordoned,
        is_written=registration.is_written,
        features=registration.features,
    ).SerializeToString(deterministic=True)


def decode_bookie(data: bytes) -> BookieRegistration:
    message = parse_record(pb.BookieRegistration, data)
    _check(message.bookie_id != "", "BookieRegistration", "no id")
    return BookieRegistration(
        bookie_id=message.bookie_id,
        address=message.address,
        rack=message.rack,
        node=message.node,
        state=enum_of(BookieState, message.state),
        disk_free_bytes=message.disk_free_bytes,
        disk_total_bytes=message.disk_total_bytes,
        ledger_floor=message.ledger_floor,
        version=message.version,
        http_address=message.http_address,
        internal_address=message.internal_address,
        plain_metadata=message.plain_metadata,
        port_risk=enum_of(PortRisk, message.port_risk),
        notices=tuple(message.notices),
        gaps_known=message.gaps_known,
        unknown_copies=message.unknown_copies,
        unknown_uncounted=message.unknown_uncounted,
        unknown_bytes=message.unknown_bytes,
        keep_deleted_s=message.keep_deleted_s,
        disk_kept_bytes=message.disk_kept_bytes,
        undo_from_us=message.undo_from_us,
        history_from_us=message.history_from_us,
        disk_full_in_s=message.disk_full_in_s,
        disk_stored_bytes=message.disk_stored_bytes if message.HasField("disk_stored_bytes") else None,
        disk_garbage_bytes=message.disk_garbage_bytes if message.HasField("disk_garbage_bytes") else None,
        disk_reserve_bytes=message.disk_reserve_bytes,
        disk_id=message.disk_id,
        unreached_by=tuple(message.unreached_by),
        wal_disk_full=message.wal_disk_full,
        cordoned=message.cordoned,
        is_written=message.is_written,
        features=tuple(message.features),
    )


def encode_broker(registration: BrokerRegistration) -> bytes:
    return pb.BrokerRegistration(
        broker_id=registration.broker_id,
        address=registration.address,
        version=registration.version,
        http_address=registration.http_address,
        leaving=registration.leaving,
        features=registration.features,
        tls_address=registration.tls_address,
        internal_address=registration.internal_address,
        plain_metadata=registration.plain_metadata,
        port_risk=cast("pb.PortRisk", registration.port_risk.value),
        kafka_address=registration.kafka_address,
        pulsar_address=registration.pulsar_address,
        kafka_node=registration.kafka_node,
        kafka_listeners=dict(registration.kafka_listeners),
        heartbeats=registration.heartbeats,
        unfit=registration.unfit,
        end_reason=registration.end_reason,
        replicas=_replicas_to_message(registration.replicas),
        certificate_address=registration.certificate_address,
    ).SerializeToString(deterministic=True)


def decode_broker(data: bytes) -> BrokerRegistration:
    message = parse_record(pb.BrokerRegistration, data)
    _check(message.broker_id != "", "BrokerRegistration", "no id")
    return BrokerRegistration(
        broker_id=message.broker_id,
        address=message.address,
        version=message.version,
        http_address=message.http_address,
        leaving=message.leaving,
        features=tuple(message.features),
        tls_address=message.tls_address,
        internal_address=message.internal_address,
        plain_metadata=message.plain_metadata,
        port_risk=enum_of(PortRisk, message.port_risk),
        kafka_address=message.kafka_address,
        pulsar_address=message.pulsar_address,
        kafka_node=message.kafka_node,
        kafka_listeners=tuple(sorted(message.kafka_listeners.items())),
        heartbeats=message.heartbeats,
        unfit=message.unfit,
        end_reason=message.end_reason,
        replicas=_replicas_from_message(message.replicas),
        certificate_address=message.certificate_address,
    )


def _replicas_to_message(replicas: Replicas | None) -> pb.Replicas | None:
    if replicas is None:
        return None
    return pb.Replicas(
        ensemble_size=replicas.ensemble_size, write_quorum=replicas.write_quorum, ack_quorum=replicas.ack_quorum
    )


def _replicas_from_message(message: pb.Replicas) -> Replicas | None:
    return Replicas(message.ensemble_size, message.write_quorum, message.ack_quorum) if message.ensemble_size else None


def encode_cookie(cookie: Cookie) -> bytes:
    return pb.Cookie(
        bookie_id=cookie.bookie_id,
        instance_id=cookie.instance_id,
        cluster=cookie.cluster,
        directory_id=cookie.directory_id,
    ).SerializeToString(deterministic=True)


def decode_cookie(data: bytes) -> Cookie:
    message = parse_record(pb.Cookie, data)
    _check(
        all((message.bookie_id, message.instance_id, message.cluster, message.directory_id)), "Cookie", "empty field"
    )
    return Cookie(
        bookie_id=message.bookie_id,
        instance_id=message.instance_id,
        cluster=message.cluster,
        directory_id=message.directory_id,
    )


# Values that are plain text.


def encode_restored(restored: Restored) -> bytes:
    return pb.Restored(
        copied_us=restored.copied_us, restored_us=restored.restored_us, ledgers_below=restored.ledgers_below
    ).SerializeToString(deterministic=True)


def decode_restored(data: bytes) -> Restored:
    message = parse_record(pb.Restored, data)
    _check(message.ledgers_below > 0, "Restored", "ledgers")
    return Restored(message.copied_us, message.restored_us, message.ledgers_below)


def encode_counter(next_number: int) -> bytes:
    return b"%d" % next_number


def decode_counter(data: bytes) -> int:
    """Decodes a counter, which holds the next free number, starting at 1."""
    if not 0 < len(data) <= COUNTER_DIGITS_MAX or not data.isdigit() or data.startswith(b"0"):
        raise DamagedRecord(f"a stored counter is not a number: value=`{data[:COUNTER_DIGITS_MAX]!r}`")
    return int(data)


def encode_text(text: str) -> bytes:
    """Encodes an instance id or the name of an elected leader."""
    return text.encode()


def decode_text(data: bytes) -> str:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = ""
    if not text:
        raise DamagedRecord(f"a stored name is empty or not UTF-8: bytes=`{len(data)}`")
    return text
