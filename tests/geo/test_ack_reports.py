"""Reports and the origin index, compared with sets of messages while both clusters split and merge."""

import random
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest
from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import Cursor, CursorTable
from magnetar.metadata.model.records import SubscriptionType
from magnetar.node.rpc import RpcError
from magnetar.shard.geo import ack_report, origin_index
from magnetar.shard.geo.ack_report import OriginRange, Report, covers, foreign_bounds, ranges_of, span
from magnetar.shard.geo.origin_index import Block, OriginIndex, Search
from magnetar.shard.geo.report_messages import report_from_messages, report_to_messages
from magnetar.v1 import geo_pb2

SLOTS = 8
EAST, WEST = b"east", b"west"


class Message(NamedTuple):
    origin: bytes
    slot: int
    position: int


@dataclass(eq=False)
class Shard:
    first_slot: int
    last_slot: int
    start: int = 0
    parents: tuple[Shard, ...] = ()
    batches: list[tuple[int, OriginRange, list[Message]]] = field(default_factory=list)
    sent: int = 0

    @property
    def messages(self) -> dict[int, Message]:
        return {first + at: one for first, _, batch in self.batches for at, one in enumerate(batch)}

    @property
    def end(self) -> int:
        return self.start + len(self.messages)

    def lineage(self) -> list[Shard]:
        return [*dict.fromkeys(one for parent in self.parents for one in parent.lineage()), self]

    def blocks(self) -> list[Block]:
        found, offset = [], self.start
        while offset < self.end:
            found.append(block := Block(offset))
            for first, origin_range, batch in self.batches:
                block.add(first, origin_range, [one.position for one in batch])
            offset = block.end
        return found


class Cluster:
    """A topic whose shards hold the messages themselves, so that a test can compare sets of messages."""

    def __init__(self, origin: bytes, rng: random.Random) -> None:
        self.origin, self.rng = origin, rng
        self.open = [Shard(0, SLOTS - 1)]
        self.shards = list(self.open)

    def publish(self) -> None:
        shard = self.rng.choice(self.open)
        slots = [self.rng.randint(shard.first_slot, shard.last_slot) for _ in range(self.rng.randint(1, 6))]
        batch = [Message(self.origin, slot, shard.end + at) for at, slot in enumerate(slots)]
        shard.batches.append((shard.end, OriginRange(self.origin, shard.first_slot, shard.last_slot), batch))

    def reshard(self) -> None:
        at = self.rng.randrange(len(self.open))
        parents = tuple(self.open[at : at + self.rng.randint(1, 2)])
        first, last, start = parents[0].first_slot, parents[-1].last_slot, max(one.end for one in parents)
        children = [Shard(first, last, start, parents)]
        if len(parents) == 1 and first < last:
            middle = self.rng.randrange(first, last)
            children = [Shard(first, middle, start, parents), Shard(middle + 1, last, start, parents)]
        self.open[at : at + len(parents)] = children
        self.shards += children

    def send(self, peer: Cluster) -> None:
        for shard in self.shards:
            for _, origin_range, batch in shard.batches[shard.sent :]:
                for target in peer.open if origin_range.origin != peer.origin else ():
                    first, last = (
                        max(origin_range.first_slot, target.first_slot),
                        min(origin_range.last_slot, target.last_slot),
                    )
                    if piece := [one for one in batch if first <= one.slot <= last]:
                        target.batches.append((target.end, OriginRange(origin_range.origin, first, last), piece))
            shard.sent = len(shard.batches)

    def named_in(self, report: Report) -> set[Message]:
        """Returns the messages that the shards acknowledge for a report, which first goes through its wire format."""
        found: set[Message] = set()
        for shard in self.shards:
            own = report_from_messages(report_to_messages(report)).in_slots(shard.first_slot, shard.last_slot)
            search, messages = Search(own, shard.first_slot, shard.last_slot), shard.messages
            for block in shard.blocks():
                if search.is_complete:
                    break
                search.visited(block)
                named, undecided = block.named_in(own)
                found.update(messages[offset] for offset in named)
                for origin_range, offsets in undecided.items():
                    found.update(
                        messages[at]
                        for at in offsets
                        if origin_range.first_slot <= messages[at].slot <= origin_range.last_slot
                    )
        return found


def history(seed: int) -> tuple[Cluster, Cluster]:
    rng = random.Random(seed)
    east, west = Cluster(EAST, rng), Cluster(WEST, rng)
    for _ in range(60):
        own, peer = rng.sample([east, west], 2)
        rng.choice([own.publish, own.publish, own.publish, own.reshard, lambda: own.send(peer)])()  # noqa: B023
    east.send(west)
    west.send(east)
    return east, west


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(origin_index, "BLOCK_OFFSETS", 8)


def test_the_peer_finds_exactly_the_reported_messages_in_any_layout() -> None:
    for seed in range(12):
        east, west = history(seed)
        for shard in east.shards:
            share = east.rng.choice([0.2, 0.8, 1.0])
            offsets = BitMap64(offset for offset in shard.messages if east.rng.random() < share)
            positions: dict[OriginRange, BitMap64] = {}
            for origin_range, found in (pair for block in shard.blocks() for pair in block.positions_of(offsets)):
                positions.setdefault(origin_range, BitMap64()).update(found)
            messages = shard.messages
            assert west.named_in(Report(positions, {})) == {messages[offset] for offset in offsets}, seed


def test_bounds_cover_all_earlier_messages_of_the_shards_slots_and_only_consumed_ones() -> None:
    for seed in range(25):
        east, west = history(seed)
        for shard in east.open:
            floor = east.rng.randint(shard.start, shard.end)
            received: dict[OriginRange, int] = {}
            for message in (one for older in shard.lineage() for one in older.messages.values()):
                if message.origin == WEST and shard.first_slot <= message.slot <= shard.last_slot:
                    received[OriginRange(WEST, message.slot, message.slot)] = message.position + 1
            upcoming: dict[OriginRange, int] = {}
            for origin_range, position in (pair for block in shard.blocks() for pair in block.first_positions(floor)):
                if origin_range.origin == WEST:
                    upcoming.setdefault(origin_range, position)
            bounds = foreign_bounds(received, upcoming) | {OriginRange(EAST, shard.first_slot, shard.last_slot): floor}
            consumed = {
                message
                for older in shard.lineage()
                for offset, message in older.messages.items()
                if offset < floor and shard.first_slot <= message.slot <= shard.last_slot
            }
            assert west.named_in(Report({}, bounds)) == consumed, seed


def cursor_with(offsets: set[int]) -> Cursor:
    table = CursorTable()
    table.create("s", 1, SubscriptionType.QUEUE, 0)
    table.ack("s", 0, [(offset, offset + 1) for offset in offsets])
    return table.cursor("s")


def test_a_report_has_what_is_acknowledged_below_the_link_and_not_in_the_shadow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ack_report, "MESSAGES_PER_REPORT", 4)
    rng = random.Random(1)
    for _ in range(300):
        own, shadow = ({*range(rng.randint(0, 12)), *rng.sample(range(20), rng.randint(0, 9))} for _ in range(2))
        link_floor = rng.randint(0, 20)
        offsets = ack_report.unreported(cursor_with(own), cursor_with(shadow), link_floor)
        parts = []
        while offsets:
            parts.append(list(ack_report.take_first(offsets)))
        wanted = sorted(offset for offset in own - shadow if offset < link_floor)
        assert parts == [wanted[at : at + 4] for at in range(0, len(wanted), 4)]
        assert ack_report.unreported_count(cursor_with(own), cursor_with(shadow)) == len(own - shadow)


def test_offsets_become_ranges_across_the_borders_of_containers() -> None:
    ranges = [(0, 1), (65_530, 65_540), ((1 << 32) - 1, 1 << 32), (1 << 40, (1 << 40) + 70_000)]
    assert ranges_of(BitMap64().union(*(span(*one) for one in ranges))) == ranges


def test_origin_ranges_cover_slots_only_without_a_hole() -> None:
    origin_ranges = [OriginRange(EAST, 4, 7), OriginRange(EAST, 0, 2), OriginRange(WEST, 3, 3)]
    assert covers(origin_ranges, OriginRange(EAST, 4, 6))
    assert not covers(origin_ranges, OriginRange(EAST, 2, 4))
    assert covers([*origin_ranges, OriginRange(EAST, 1, 3)], OriginRange(EAST, 0, 7))


def test_a_report_has_fixed_bytes() -> None:
    origin_range = OriginRange(b"o", 1, 300)
    [message] = report_to_messages(Report({origin_range: BitMap64([200, 201, 205])}, {origin_range: 7}))
    assert message.SerializeToString().hex() == "0a016f100118ac0220072a05c801020301"


@pytest.mark.parametrize(
    "fields",
    [{"edges": [1]}, {"edges": [0, 1 << 40]}, {"edges": [1 << 63, 1]}, {"first_slot": 2}, {"last_slot": 1 << 16}],
)
def test_a_malformed_report_is_refused(fields: dict[str, object]) -> None:
    with pytest.raises(RpcError, match="the report"):
        report_from_messages([geo_pb2.AcknowledgedPositions(**fields)])  # type: ignore[arg-type]


def test_the_index_forgets_the_least_recently_used_blocks_when_it_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(origin_index, "INDEX_BYTES_MAX", 3_000)
    index = OriginIndex()
    for offset in (0, 8, 0, 16):
        block = index.block_at(offset)
        block.add(offset, OriginRange(EAST, 0, 7), range(offset, offset + 8))
        index.grown(block)
    assert [index.block_at(offset).end - offset for offset in (0, 8, 16)] == [8, 0, 8]
