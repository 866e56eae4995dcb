"""Records survive their stored form, the stored form stays what it is, and damage is never decoded."""

import random
from collections.abc import Callable
from dataclasses import fields, is_dataclass, replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.metadata.model import codec, records
from magnetar.metadata.model.controls import NO_CONTROLS, DeliveryControls
from magnetar.metadata.model.records import (
    Anchor,
    AtOffset,
    AtOffsets,
    AtTime,
    AutoScaling,
    BookieRegistration,
    BookieState,
    BrokerRegistration,
    Cookie,
    CopyClaim,
    CopyMove,
    CopyOperation,
    CopyReason,
    CopyTask,
    Drain,
    Drained,
    Fragment,
    Goal,
    LayoutShard,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Loss,
    Move,
    MoveState,
    Operation,
    OperationState,
    Owner,
    Policy,
    ProducerRecord,
    QuotaAction,
    RepairSettings,
    Reshard,
    ReshardedShard,
    ReshardKind,
    Restored,
    RetentionPolicy,
    Scaling,
    ScalingPolicy,
    Segment,
    ShardMove,
    ShardOperation,
    ShardRecord,
    ShardState,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)

TEXT = st.text(max_size=6)
NAME = st.text(min_size=1, max_size=6)
U32 = st.integers(0, (1 << 32) - 1)
U64 = st.integers(0, (1 << 64) - 1)
ID = st.integers(1, (1 << 64) - 1)
I64 = st.integers(-(1 << 63), (1 << 63) - 1)
SLOT_RANGE = st.tuples(st.integers(0, 65535), st.integers(0, 65535)).map(sorted)


def tuples(strategy: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.lists(strategy, max_size=3).map(tuple)


SEGMENTS = st.builds(Segment, ID, U64, I64, U64, U64, st.none() | st.builds(records.TimestampBounds, I64, U64))
ARCHIVES = st.builds(records.Archive, st.integers(0, 1), ID, U64, U64, I64, I64, U64, U64, I64)
MARKS = st.lists(st.builds(records.TombstoneMark, U64, I64), max_size=3).map(tuple)
COMPACTIONS = st.builds(records.CompactionState, U64, U64, U64, U64, U64, MARKS, st.booleans())
EXCLUSIVITIES = st.builds(records.Exclusivity, U64, st.booleans())
LAST_ENTRIES = st.integers(-1, (1 << 63) - 1)
CLAIMS = st.builds(CopyClaim, NAME, TEXT, st.binary(min_size=1, max_size=6), I64)
COPIES = st.builds(CopyTask, ID, TEXT, TEXT, st.sampled_from(CopyReason), TEXT, U64, LAST_ENTRIES, I64, TEXT)


@st.composite
def shards(draw: st.DrawFn) -> ShardRecord:
    first, last = draw(SLOT_RANGE)
    return ShardRecord(
        shard_id=draw(ID),
        topic=draw(TEXT),
        state=draw(st.sampled_from(ShardState)),
        epoch=draw(U64),
        owner=draw(st.none() | st.builds(Owner, NAME, ID)),
        first_slot=first,
        last_slot=last,
        parents=draw(tuples(U64)),
        start_offset=draw(U64),
        segments=draw(tuples(SEGMENTS)),
        first_page=draw(U64),
        pages=draw(U32),
        next_ledger=draw(U64),
        cursor_ledger=draw(U64),
        next_cursor=draw(U64),
        inline_cursors=draw(st.binary(max_size=6)),
        created_us=draw(I64),
        floor_time_us=draw(I64),
        kept_from=draw(U64),
        lost_ends=draw(U64),
        merged_at=draw(U64),
        kept_ends=draw(U64),
        restored_ends=tuple(draw(st.lists(st.builds(records.RestoredEnd, U64, st.none() | U64), max_size=2))),
        added=draw(st.booleans()),
        archive=draw(st.just(records.NO_ARCHIVE) | ARCHIVES),
        compaction=draw(st.just(records.NOT_COMPACTED) | COMPACTIONS),
        exclusivity=draw(EXCLUSIVITIES),
    )


@st.composite
def ledgers(draw: st.DrawFn) -> LedgerRecord:
    size = draw(st.integers(1, 4))
    write = draw(st.integers(1, size))
    starts = [0, *sorted(draw(st.sets(ID, max_size=2)))]
    ensembles = st.lists(TEXT, min_size=size, max_size=size).map(tuple)
    return LedgerRecord(
        ledger_id=draw(ID),
        shard_id=draw(ID),
        purpose=draw(st.sampled_from(LedgerPurpose)),
        state=draw(st.sampled_from(LedgerState)),
        epoch=draw(U64),
        token=draw(st.binary(min_size=16, max_size=16)),
        write_quorum=write,
        ack_quorum=draw(st.integers(1, write)),
        fragments=tuple(Fragment(start, draw(ensembles)) for start in starts),
        last_entry=draw(LAST_ENTRIES),
        length=draw(U64),
        created_us=draw(I64),
        copy=draw(st.none() | CLAIMS),
        possible_bookies=draw(tuples(TEXT)),
        rack_members_max=draw(U32),
        racks=tuple(sorted(draw(st.dictionaries(NAME, NAME, max_size=3)).items())),
    )


@st.composite
def layout_shards(draw: st.DrawFn) -> LayoutShard:
    first, last = draw(SLOT_RANGE)
    return LayoutShard(draw(ID), first, last, draw(st.sampled_from(ShardState)), draw(tuples(U64)), draw(U64))


CUT_SHARDS = st.lists(st.builds(ReshardedShard, ID, U32, U32), min_size=1, max_size=3).map(tuple)
CUTS = st.builds(Reshard, I64, st.sampled_from(ReshardKind), TEXT, st.binary(max_size=6), CUT_SHARDS, CUT_SHARDS)
SCALINGS = st.builds(Scaling, I64, I64, U32, I64)
SCALING_POLICIES = st.builds(ScalingPolicy, st.none() | st.sampled_from(AutoScaling), U32, U32, U64)
KEEPING_POLICIES = st.builds(
    RetentionPolicy,
    *(st.none() | I64, st.none() | U64, st.none() | I64, st.none() | U64),
    *(st.none() | st.sampled_from(QuotaAction), st.none() | I64),
    *(st.none() | st.sampled_from(records.Cleanup), st.none() | I64, st.none() | I64),
    *(st.none() | st.floats(0, 1), st.none() | I64),
)
PLACEMENT_POLICIES = st.builds(
    records.PlacementPolicy,
    st.none() | st.builds(records.Replicas, U32, U32, U32),
    st.none() | st.sampled_from(records.RackMode),
)
TIERING_POLICIES = st.builds(records.TieringPolicy, st.none() | I64, st.none() | I64, st.none() | U64)
GEO_POLICIES = st.builds(records.GeoPolicy, st.none() | st.booleans(), st.none() | TEXT)
POLICIES = st.builds(Policy, SCALING_POLICIES, KEEPING_POLICIES, PLACEMENT_POLICIES, TIERING_POLICIES, GEO_POLICIES)

MOVES = st.builds(CopyMove, ID, TEXT, TEXT, U64, st.sampled_from(MoveState), TEXT) | st.builds(
    ShardMove, ID, TEXT, TEXT, st.sampled_from(MoveState), TEXT
)


OPERATION_FIELDS: dict[str, st.SearchStrategy[Any]] = {
    "operation_id": NAME,
    "state": st.sampled_from(OperationState),
    "revision": U64,
    "moves": U64,
    "pages": U32,
    "mark": st.binary(min_size=1, max_size=6),
    "rollback_of": TEXT,
    "created_us": I64,
    "updated_us": I64,
    "ended_us": I64,
    "moves_done": U64,
    "moves_skipped": U64,
    "problems": tuples(TEXT),
}
OPERATIONS = st.builds(ShardOperation, shards_per_s=U64, **OPERATION_FIELDS) | st.builds(
    CopyOperation,
    goal=st.sampled_from(Goal),
    bytes_per_s=ID,
    size_bytes=U64,
    bytes_done=U64,
    bytes_skipped=U64,
    copied_bytes_per_s=U64,
    **OPERATION_FIELDS,
)


OFFSETS = st.dictionaries(U64, U64, max_size=3).map(lambda offsets: AtOffsets(tuple(sorted(offsets.items()))))
STARTS = st.one_of(st.sampled_from(Anchor), st.builds(AtOffset, U64), OFFSETS, st.builds(AtTime, I64))

CODECS: dict[str, st.SearchStrategy[Any]] = {
    "shard": shards(),
    "page": tuples(SEGMENTS),
    "ledger": ledgers(),
    "topic": st.builds(
        TopicRecord,
        *(NAME, U64, tuples(layout_shards()), I64, st.booleans()),
        *(SCALINGS, tuples(CUTS), st.booleans(), POLICIES),
        *(st.none() | st.sampled_from(TopicPurpose), TEXT),
        *(U32, st.dictionaries(TEXT, TEXT, max_size=3).map(lambda found: tuple(sorted(found.items())))),
        st.booleans(),
        replication_factor=st.integers(0, 100),
        restored_from=tuples(NAME),
        hidden_from_patterns=st.booleans(),
        former_shards=tuples(st.builds(records.FormerShard, ID, U64, ID, U64)),
        exclusivity=EXCLUSIVITIES,
        lost_tails=tuples(st.builds(records.LostTail, ID, U64, U64, st.integers(0, (1 << 31) - 1))),
        geo=st.just(records.NEVER_LINKED)
        | st.builds(
            records.TopicLink,
            *(st.sampled_from(records.LinkState), U64, st.tuples(st.binary(max_size=12)), st.booleans(), TEXT),
        ),
    ),
    "policy": POLICIES,
    "subscription": st.builds(
        SubscriptionRecord,
        *(NAME, NAME, U64, st.sampled_from(SubscriptionType), STARTS, I64),
        *(U64, I64, U64, tuples(st.binary(max_size=6)), I64),
        geo=st.none()
        | st.builds(
            records.GeoSubscription,
            *(ID, st.sampled_from(records.ReplicationState), U64, st.booleans(), st.booleans()),
            st.none() | st.dictionaries(ID, U64, max_size=3).map(lambda marks: tuple(sorted(marks.items()))),
            tuples(NAME),
        ),
        is_local=st.booleans(),
        exchange=st.builds(records.Exchange, U64, I64),
        controls=st.just(NO_CONTROLS)
        | st.builds(DeliveryControls, ID, I64, I64, TEXT, st.floats(0, 1e9), U32, st.booleans(), U32),
        last_move=st.none() | st.builds(records.CursorMove, I64, NAME, st.booleans()),
    ),
    "drained": st.builds(Drained, U64, st.binary(max_size=9)),
    "producer": st.builds(ProducerRecord, st.binary(min_size=16, max_size=16), U64),
    "bookie": st.builds(
        BookieRegistration,
        NAME,
        TEXT,
        TEXT,
        st.sampled_from(BookieState),
        U64,
        U64,
        U64,
        TEXT,
        TEXT,
        gaps_known=st.booleans(),
        features=tuples(TEXT),
    ),
    "broker": st.builds(BrokerRegistration, NAME, TEXT, TEXT, TEXT, st.booleans(), tuples(TEXT)),
    "cookie": st.builds(Cookie, NAME, NAME, NAME, NAME),
    "copy": COPIES,
    "drain": st.builds(Drain, NAME, I64),
    "loss": st.builds(Loss, NAME, I64, st.booleans()),
    "restored": st.builds(Restored, I64, I64, st.integers(1, (1 << 64) - 1)),
    "repair": st.builds(RepairSettings, st.booleans(), st.floats(0, 1e9), ID),
    "operation": OPERATIONS,
    "moves": tuples(MOVES),
    "counter": st.integers(1, (1 << 64) - 1),
    "text": NAME,
}


def functions(name: str) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    return getattr(codec, f"encode_{name}"), getattr(codec, f"decode_{name}")


def test_every_codec_is_in_this_test() -> None:
    names = {name.split("_", 1)[1] for name in vars(codec) if name.startswith(("encode_", "decode_"))}
    assert names == set(CODECS)
    parts = {"Owner", "Segment", "Fragment", "CopyClaim", "CopyMove", "ShardMove", "LayoutShard", "AtOffset", "AtTime"}
    parts |= {"TimestampBounds", "Archive", "TieringPolicy", "AtOffsets", "CompactionState", "TombstoneMark"}
    parts |= {"Reshard", "ReshardedShard", "Scaling", "ScalingPolicy", "RetentionPolicy", "PlacementPolicy", "Replicas"}
    parts |= {"CopyOperation", "ShardOperation"}  # of which each Operation is one
    parts |= {"Exclusivity", "GeoPolicy", "TopicLink", "GeoSubscription", "Exchange", "RestoredEnd", "LostTail"}
    parts |= {"FormerShard", "DeliveryControls", "CursorMove"}
    kinds = {name for name, value in vars(records).items() if isinstance(value, type) and is_dataclass(value)} - parts
    assert len(kinds) == len(set(CODECS) - {"page", "moves", "counter", "text"})


@pytest.mark.slow
@pytest.mark.parametrize("name", CODECS)
@given(data=st.data())
@settings(max_examples=60, derandomize=True, database=None, deadline=None)
def test_a_record_survives_its_stored_form(name: str, data: st.DataObject) -> None:
    encode, decode = functions(name)
    record = data.draw(CODECS[name])
    assert decode(encode(record)) == record
    assert encode(decode(encode(record))) == encode(record)


@pytest.mark.parametrize("name", CODECS)
@given(data=st.data())
@settings(max_examples=20, derandomize=True, database=None, deadline=None)
def test_damage_raises_damaged_record_only(name: str, data: st.DataObject) -> None:
    encode, decode = functions(name)
    stored = encode(data.draw(CODECS[name]))
    rng = random.Random(stored)
    for _ in range(20):
        damaged = bytearray(stored)
        damage = rng.choice(["random", "cut", "flip"])
        if damage == "random":
            damaged = bytearray(rng.randbytes(rng.randrange(60)))
        elif damage == "cut":
            del damaged[rng.randint(0, len(damaged)) :]
        elif damaged:
            damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
        try:
            record = decode(bytes(damaged))
        except codec.DamagedRecord:
            continue
        assert decode(encode(record)) == record, damaged


SHARD = ShardRecord(
    shard_id=7,
    topic="public/default/orders",
    state=ShardState.OPEN,
    epoch=3,
    owner=Owner("broker-1", 42),
    first_slot=0,
    last_slot=32767,
    parents=(5, 6),
    start_offset=1000,
    segments=(Segment(11, 1000, 1_700_000_000_000_000, 50, 4096), Segment(12, 1050)),
    first_page=1,
    pages=2,
    next_ledger=13,
    cursor_ledger=14,
    next_cursor=15,
    inline_cursors=b"\x01\x02",
    created_us=1_600_000_000_000_000,
    floor_time_us=-1,
    kept_from=1001,
    lost_ends=2,
)
LEDGER = LedgerRecord(
    ledger_id=11,
    shard_id=7,
    purpose=LedgerPurpose.CURSOR,
    state=LedgerState.CLOSED,
    epoch=3,
    token=bytes(range(16)),
    write_quorum=3,
    ack_quorum=2,
    fragments=(Fragment(0, ("b1", "b2", "")), Fragment(9, ("b1", "b4", "b3"))),
    last_entry=-1,
    length=0,
    created_us=1_600_000_000_000_000,
)
CLAIMED = replace(LEDGER, copy=CopyClaim("b5", "b2", b"\x07\x08", 1_600_000_000_000_001))
SHARD_BYTES = (
    "080712157075626c69632f64656661756c742f6f7264657273180120032a0c0a0862726f6b65722d31102a38ffff01420205"
    "0648e8075213080b10e807188080f9c0c1c4820320322880205205080c109a0858016002680d700e780f8201020102880180"
    "8090bd90e6eb029001ffffffffffffffffff019003e907980302"
)
LEDGER_BYTES = (
    "080b10071802200328033210000102030405060708090a0b0c0d0e0f380340024a0a120262311202623212004a0e08091202"
    "62311202623412026233500160808090bd90e6eb02"
)
COPY_MOVE = CopyMove(7, "b1", "b2", 9, MoveState.SKIPPED, "gone")
COPY_MOVE_BYTES = "0a0262310a026232120e08071801200928033204676f6e65"
SHARD_MOVES = ShardMove(7, "b1", "b2", MoveState.SKIPPED, "gone"), ShardMove(8, "b3", "b1")
SHARD_MOVES_BYTES = "0a0262310a0262320a026233120c180128033204676f6e6538071206100228013808"
OPERATION: dict[str, Any] = {
    "operation_id": "rebalance-3",
    "state": OperationState.PAUSED,
    "revision": 77,
    "moves": 9,
    "pages": 2,
    "mark": b"\x01\x02",
    "rollback_of": "rebalance-2",
    "created_us": 5,
    "updated_us": 6,
    "ended_us": 7,
    "moves_done": 4,
    "moves_skipped": 1,
    "problems": ("a", "b"),
}
COPY_OPERATION = CopyOperation(
    goal=Goal.SEGMENTS,
    bytes_per_s=1000,
    size_bytes=900,
    bytes_done=400,
    bytes_skipped=100,
    copied_bytes_per_s=12,
    **OPERATION,
)
COPY_OPERATION_BYTES = (
    "0a0b726562616c616e63652d331002180220e807284d300938840740024a020102520b726562616c616e63652d3258056006"
    "6807700478900380010188016490010c9a0101619a010162"
)
SHARD_OPERATION = ShardOperation(shards_per_s=12, **OPERATION)
SHARD_OPERATION_BYTES = (
    "0a0b726562616c616e63652d3310031802284d300940024a020102520b726562616c616e63652d3258056006680770048001"
    "0190010c9a0101619a010162"
)
CLAIM_BYTES = "6a150a026235120262321a02070820818090bd90e6eb02"


def test_the_stored_form_of_a_shard_does_not_change() -> None:
    assert codec.encode_shard(SHARD).hex() == SHARD_BYTES
    assert codec.decode_shard(bytes.fromhex(SHARD_BYTES)) == SHARD


def test_the_stored_form_of_a_ledger_does_not_change() -> None:
    assert codec.encode_ledger(LEDGER).hex() == LEDGER_BYTES
    assert codec.decode_ledger(bytes.fromhex(LEDGER_BYTES)) == LEDGER
    assert codec.encode_ledger(CLAIMED).hex() == LEDGER_BYTES + CLAIM_BYTES
    assert codec.decode_ledger(bytes.fromhex(LEDGER_BYTES + CLAIM_BYTES)) == CLAIMED


def test_a_page_of_moves_names_each_bookie_once_and_stays_small() -> None:
    moves = tuple(CopyMove((1 << 40) + n, f"bookie-{n % 3}", "bookie-9", 64 << 20) for n in range(1000))
    stored = codec.encode_moves(moves)
    assert len(stored) < 25_000
    assert stored.count(b"bookie-9") == 1


@pytest.mark.parametrize(
    ("moves", "stored"), [((COPY_MOVE,), COPY_MOVE_BYTES), (SHARD_MOVES, SHARD_MOVES_BYTES)], ids=["copies", "shards"]
)
def test_the_stored_form_of_moves_does_not_change(moves: tuple[Move, ...], stored: str) -> None:
    assert codec.encode_moves(moves).hex() == stored
    assert codec.decode_moves(bytes.fromhex(stored)) == moves


@pytest.mark.parametrize(
    ("operation", "stored"), [(COPY_OPERATION, COPY_OPERATION_BYTES), (SHARD_OPERATION, SHARD_OPERATION_BYTES)]
)
def test_the_stored_form_of_an_operation_does_not_change(operation: Operation, stored: str) -> None:
    assert codec.encode_operation(operation).hex() == stored
    assert codec.decode_operation(bytes.fromhex(stored)) == operation


def test_the_golden_records_set_every_field_but_defaults_that_mean_something() -> None:
    unset = [field.name for field in fields(SHARD) if getattr(SHARD, field.name) in (0, (), b"", None)]
    assert set(unset) <= {"first_slot", "added", "restored_ends", "merged_at", "kept_ends"}


def test_the_stored_form_of_the_ends_that_rebuilds_kept_does_not_change() -> None:
    assert codec.encode_shard(replace(SHARD, kept_ends=7)) == codec.encode_shard(SHARD) + bytes.fromhex("e01707")


def test_the_stored_form_of_the_start_of_a_merged_shard_does_not_change() -> None:
    before, start, after = codec.encode_shard(replace(SHARD, merged_at=7)).partition(bytes.fromhex("a80307"))
    assert start
    assert before + after == codec.encode_shard(SHARD)


def test_the_stored_form_of_restored_ends_does_not_change() -> None:
    restored = replace(SHARD, restored_ends=(records.RestoredEnd(1, 0), records.RestoredEnd(2, None)))
    before, ends, after = codec.encode_shard(restored).partition(bytes.fromhex("a2030408011000 a203020802"))
    assert before + after == codec.encode_shard(SHARD)
    assert codec.decode_shard(before + ends + after) == restored


def test_the_stored_form_of_an_added_partition_does_not_change() -> None:
    added = replace(SHARD, added=True)
    assert codec.encode_shard(added) == codec.encode_shard(SHARD) + bytes.fromhex("d00a01")
    assert codec.decode_shard(codec.encode_shard(added)) == added


@pytest.mark.parametrize("stored", [b"", b"0", b"-1", b"1x", b" 1", b"01", b"1" * 21, "١".encode()])
def test_a_counter_that_is_not_a_number_is_damaged(stored: bytes) -> None:
    with pytest.raises(codec.DamagedRecord):
        codec.decode_counter(stored)
