"""Replicated batches, pieces and frontiers, compared with simple references for generated inputs."""

import random
from array import array
from collections import defaultdict
from collections.abc import Sequence
from itertools import compress, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.shard.geo.pieces import CannotSend, Ends, Outgoing, needs_decoding, outgoing, pieces_for
from magnetar.shard.producers.frontier import Frontier, Frontiers, Novelty, OriginStep, Step, steps_within
from magnetar.shard.producers.snapshot import CHUNK_BYTES_MAX, decode_frontiers, decode_states, encode_frontiers
from magnetar.wire import selection
from magnetar.wire.batch import (
    ORIGIN,
    SCHEDULED_BY,
    TOMBSTONES,
    BatchBody,
    Codec,
    Columns,
    MalformedBatch,
    encode_batch,
    extensions,
    kafka_records_of,
    overwritten,
    parse_header,
    slots,
    wrap_kafka_records,
)
from magnetar.wire.entry import EntryBatch
from magnetar.wire.replicated import Source, origin_of, positions_of, source_of
from magnetar.wire.sparse import keep_messages
from testing.record_batches import KafkaRecord, read_records, record_batch

EAST, WEST, NEW_EAST = b"e" * 12, b"w" * 12, b"n" * 12
ALL = (0, 0xFFFF)
HALVES = [(0, 0x7FFF), (0x8000, 0xFFFF)]
PRODUCER = {"producer_id": b"p" * 16, "epoch": 3, "previous": -1}
SENDER = (SCHEDULED_BY, b"someone")


def native(first: int, of_slots: Sequence[int], codec: int = Codec.NONE, *more: tuple[int, bytes]) -> EntryBatch:
    """Returns a batch in which every value of a message follows from its offset."""
    offsets = range(first, first + len(of_slots))
    columns = Columns(
        [b"" if n % 3 == 0 else b"value %d" % n for n in offsets],
        [b"key %d" % n if n % 7 else None for n in offsets],
        [{"n": f"{n}\udcff"} if n % 2 else None for n in offsets],
        [n * 1000 if n % 4 else None for n in offsets],
    )
    tombstones = (TOMBSTONES, selection.pack(bytes(n % 3 == 0 for n in offsets)))
    data = encode_batch(
        columns, **PRODUCER, last=900, slots=array("H", of_slots), codec=codec, extensions=[*more, tombstones, SENDER]
    )
    return EntryBatch(first, len(of_slots), data)


def messages(batch: EntryBatch) -> list[tuple[object, ...]]:
    """Returns the slot, the offset at the origin and the values of each message."""
    body = BatchBody(batch.batch, selection=batch.present)
    offsets = positions_of(batch.batch) if origin_of(batch.batch) else range(batch.first_offset, batch.end_offset)
    of_slots = slots(batch.batch, body.header)
    columns = body.keys, body.payloads, body.properties, body.event_times, body.deleted
    return [
        (of_slots[index], offsets[index], *(column[at] or None if column else None for column in columns))
        for at, index in enumerate(body.indices)
    ]


def as_stored(piece: bytes, first_offset: int = 5_000) -> EntryBatch:
    return EntryBatch(first_offset, parse_header(piece).count, piece)


def to_send(batches: Sequence[EntryBatch], ends: Ends) -> list[Outgoing]:
    entry = StoredEntry(0, 0, 77, batches)
    return [one for batch in batches for one in outgoing(entry, batch, ends)]


def send(batches: Sequence[EntryBatch], targets: list[tuple[int, int]], ends: Ends | None = None) -> list[list[bytes]]:
    return pieces_for(to_send(batches, ends or Ends(EAST, WEST, *ALL)), targets, Frontiers())


# --- the format ---


def test_the_bytes_of_a_replicated_batch_stay_the_same() -> None:
    data = encode_batch(Columns([b"a", b"b"]), **PRODUCER, last=1, slots=array("H", [1, 0x8001]))
    [[whole]], [_, [divided]] = send([EntryBatch(10, 2, data)], [ALL]), send([EntryBatch(10, 2, data)], HALVES)
    assert whole.hex() == (
        "4d420100000000702db78fca0001000100000002000180016565656565656565656565650000ffff0000000000000000"
        "000000000000004d000000000000000b0000000c0000004c00018001000100000000000000000002000180010000000c"
        "0000000c000000000100000001016162"
    )
    assert divided.hex() == (
        "4d42010000000077b8b15f160001000100000001800180016565656565656565656565658000ffff0000000000000000"
        "000000000000004d000000000000000b0000000a00000055800100070000000500000002020001000000000000000000"
        "01800180010000000a0000000a00000000010000000162"
    )
    assert source_of(divided) == Source(EAST, 0x8000, 0xFFFF, 10, 12, 77)
    assert (list(positions_of(whole)), list(positions_of(divided))) == ([10, 11], [11])


def test_a_batch_that_fits_keeps_its_body_and_needs_no_decoding() -> None:
    batch = native(10, [1, 2, 3], Codec.ZSTD)
    [piece], nothing = send([batch], HALVES)
    assert (piece[72:], nothing) == (batch.batch[72:], [])
    assert not needs_decoding(to_send([batch], Ends(EAST, WEST, *ALL)), HALVES)
    assert needs_decoding(to_send([native(10, [1, 0x8000])], Ends(EAST, WEST, *ALL)), HALVES)


def test_a_batch_never_returns_to_its_origin_but_reaches_a_replacement() -> None:
    batch = native(10, [1, 0x9000, 2, 0x4000])
    at_west = [as_stored(piece) for [piece] in send([batch], HALVES)]
    assert send(at_west, [ALL], Ends(WEST, EAST, *ALL)) == [[]]
    low, high = send(at_west, [(0, 2), (3, 0xFFFF)], Ends(WEST, NEW_EAST, *ALL))
    assert {origin_of(piece) for piece in low + high} == {EAST}
    assert sorted(one for piece in low + high for one in messages(as_stored(piece))) == sorted(messages(batch))


def test_a_producer_cannot_choose_the_positions_with_an_extension_of_its_own() -> None:
    batch = native(10, [1, 2], Codec.NONE, (ORIGIN, (8).to_bytes(4, "big") + b"\x81"))
    [[piece]] = send([batch], [ALL])
    assert messages(as_stored(piece)) == messages(batch)


@pytest.mark.parametrize("value", [b"", (9).to_bytes(4, "big"), (8).to_bytes(4, "big") + b"\x01", b"\xff" * 4])
def test_positions_that_do_not_match_the_messages_are_malformed(value: bytes) -> None:
    data = overwritten(native(10, [1, 2], Codec.NONE, (ORIGIN, value)).batch, 15, b"\x01")
    with pytest.raises(MalformedBatch, match="positions"):
        source_of(data)


def test_a_body_that_cannot_be_divided_names_its_offsets() -> None:
    batch = native(10, [1, 0x9000])
    damaged = batch._replace(batch=overwritten(batch.batch, parse_header(batch.batch).body_offset, b"\0\0"))
    with pytest.raises(CannotSend) as caught:
        send([damaged], HALVES)
    assert (caught.value.first_offset, caught.value.end_offset) == (10, 12)


@given(
    st.lists(st.sampled_from([0, 5, 0x7FFF, 0x8000, 0xFFFF]), min_size=1, max_size=90),
    st.sampled_from(Codec),
    st.randoms(use_true_random=False),
)
@settings(max_examples=30, deadline=None)
def test_messages_keep_values_and_positions_through_compaction_at_both_clusters(
    of_slots: list[int], codec: Codec, rng: random.Random
) -> None:
    def compacted(batch: EntryBatch) -> list[EntryBatch]:
        share = rng.choice([0.03, 0.5, 1])
        mask = bytes(rng.random() < share for _ in range(batch.count))
        parts = keep_messages(batch, mask)
        assert [one for part in parts for one in messages(part)] == list(compress(messages(batch), mask))
        return parts

    at_east = compacted(native(10, of_slots, codec))
    for (first, last), pieces in zip(HALVES, send(at_east, HALVES), strict=True):
        wanted = [one for part in at_east for one in messages(part) if first <= one[0] <= last]
        assert [one for piece in pieces for one in messages(as_stored(piece))] == wanted
        assert all(extensions(piece, parse_header(piece))[-1] == SENDER for piece in pieces)
        at_west = [part for piece in pieces for part in compacted(as_stored(piece))]
        [again] = send(at_west, [ALL], Ends(WEST, NEW_EAST, first, last))
        survivors = [one for part in at_west for one in messages(part)]
        assert [one for piece in again for one in messages(as_stored(piece))] == survivors


def test_compacted_kafka_records_are_sent_as_runs_that_keep_their_positions() -> None:
    records = [KafkaRecord(b"%d" % n, b"key", (("h", None),), 1_000 + n) for n in range(6)]
    data = wrap_kafka_records(record_batch(records, codec=1), count=6, **PRODUCER, last=5, slot=0)
    [pieces] = send(keep_messages(EntryBatch(10, 6, data), b"\1\1\0\1\1\1"), [ALL])
    assert [list(positions_of(piece)) for piece in pieces] == [[10, 11], [13, 14, 15]]
    found = [record for piece in pieces for _, record in read_records(bytes(kafka_records_of(piece) or b""))]
    assert found == records[:2] + records[3:]
    [survivor] = keep_messages(as_stored(pieces[1]), b"\0\1\0")
    assert (origin_of(survivor.batch), list(positions_of(survivor.batch))) == (EAST, [14])


# --- frontiers ---

BOUNDS = [0, 1, 100, 0x8000, 0xFFFF, 0x10000]
ranges = st.lists(st.sampled_from(BOUNDS), min_size=2, max_size=2, unique=True).map(sorted)


@given(st.lists(st.tuples(ranges, st.integers(0, 5)), max_size=12), ranges, st.integers(0, 5))
@settings(max_examples=100, deadline=None)
def test_a_frontier_is_the_highest_end_of_each_slot(
    advances: list[tuple[list[int], int]], asked: list[int], position: int
) -> None:
    frontier, reference = Frontier(), dict.fromkeys(BOUNDS[:-1], 0)
    for (first, stop), end in advances:
        frontier.advance(first, stop - 1, end)
        reference |= {slot: max(end, known) for slot, known in reference.items() if first <= slot < stop}
    wanted = {slot: end for slot, end in reference.items() if asked[0] <= slot < asked[1]}
    steps = frontier.steps(asked[0], asked[1] - 1)
    assert {slot: end for slot in reference for first, last, end in steps if first <= slot <= last} == wanted
    assert (steps[0].first_slot, steps[-1].last_slot) == (asked[0], asked[1] - 1)
    assert all(a.last_slot + 1 == b.first_slot and a.end != b.end for a, b in pairwise(steps))
    novelty = frontier.novelty(Source(EAST, asked[0], asked[1] - 1, position, position + 2, 0))
    assert (novelty is Novelty.NEW) == all(end <= position for end in wanted.values())
    assert (novelty is Novelty.DUPLICATE) == all(end >= position + 2 for end in wanted.values())


def test_many_steps_are_stored_in_chunks_that_have_no_producers() -> None:
    steps = [OriginStep(EAST, Step(slot, slot, (1 << 62) + slot)) for slot in range(60_000, 64_000)]
    chunks = encode_frontiers(steps)
    assert max(map(len, chunks)) <= CHUNK_BYTES_MAX
    assert (list(decode_frontiers(chunks)), list(decode_states(chunks))) == (steps, [])


# --- both together ---


def resharded(layout: list[tuple[int, int]], rng: random.Random) -> tuple[slice, list[tuple[int, int]]]:
    """Returns which shards a random split or merge replaces, and their children."""
    at = rng.randrange(len(layout))
    first, last = layout[at]
    if at + 1 < len(layout) and rng.random() < 0.5:
        return slice(at, at + 2), [(first, layout[at + 1][1])]
    middle = rng.randint(first, last)
    return slice(at, at + 1), [(first, middle), (middle + 1, last)] if middle < last else [(first, last)]


class Peer:
    """Shards that split and merge at random, and store pieces as their frontiers decide."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.layout = [(0, 15)]
        self.frontiers = [Frontiers()]
        self.by_slot: defaultdict[object, list[tuple[object, ...]]] = defaultdict(list)

    def reshard(self) -> None:
        replaced, children = resharded(self.layout, self.rng)
        steps = list(decode_frontiers(encode_frontiers([s for one in self.frontiers[replaced] for s in one.steps()])))
        self.layout[replaced] = children
        self.frontiers[replaced] = [Frontiers(steps_within(steps, *child)) for child in children]

    def receive(self, target: tuple[int, int], pieces: list[bytes]) -> tuple[OriginStep, ...]:
        if target not in self.layout:
            return ()
        frontiers = self.frontiers[self.layout.index(target)]
        for piece in pieces:
            novelty = frontiers.of(EAST).novelty(source_of(piece))
            if novelty is Novelty.PARTLY_STORED:
                break
            if novelty is Novelty.NEW:
                frontiers.add(source_of(piece))
                for message in messages(as_stored(piece)):
                    self.by_slot[message[0]].append(message)
        return frontiers.steps()


@pytest.mark.parametrize("seed", range(25))
def test_each_message_is_stored_once_and_in_order_through_faults_and_resharding_on_both_sides(seed: int) -> None:
    rng = random.Random(seed)
    peer, layout, ends, late = Peer(rng), [(0, 15)], [0], []
    wanted: defaultdict[object, list[tuple[object, ...]]] = defaultdict(list)
    for _ in range(15):
        if rng.random() < 0.4:
            replaced, children = resharded(layout, rng)
            layout[replaced], ends[replaced] = children, [max(ends[replaced])] * len(children)
        at, batches = rng.randrange(len(layout)), []
        for _ in range(rng.randint(1, 3)):
            batches.append(native(ends[at], [rng.randint(*layout[at]) for _ in range(rng.randint(1, 6))]))
            ends[at] = batches[-1].end_offset
            for message in messages(batches[-1]):
                wanted[message[0]].append(message)
        sent, known = to_send(batches, Ends(EAST, WEST, *layout[at])), Frontiers()
        while any(requests := pieces_for(sent, targets := list(peer.layout), known)):
            for target, pieces in zip(targets, requests, strict=True):
                late.append((target, pieces))
                if rng.random() < 0.2:
                    peer.reshard()
                if rng.random() < 0.3:
                    peer.receive(target, pieces[: rng.randint(0, len(pieces))])  # The response is lost.
                else:
                    known.restore(peer.receive(target, pieces))
                peer.receive(*rng.choice(late))
            known = known if rng.random() < 0.8 else Frontiers()  # The sending shard has a new owner.
    assert peer.by_slot == wanted
