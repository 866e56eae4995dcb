"""Apache Kafka and three Magnetar brokers get the same requests, and their clients must see the same results.

The only exceptions are those in the manual's list of differences. SEEDS and FIRST choose the histories.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from random import Random

import pytest
import servers
from cluster.harness import Cluster

from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_history import CODECS, Player, eventually, history
from testing.record_batches import KafkaRecord

FIRST, SEEDS = int(os.environ.get("FIRST") or 0), int(os.environ.get("SEEDS") or 10)
STEPS = 250
LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3
VALUES = (
    "", " ", "-3", "-2", "-1", "0", "1", " 9 ", "+17", "0.5", "1e-2", "0.5f", "1048576", "10485760", "2147483647",
    "9223372036854775807", "-9223372036854775808", "TRUE", "false", "*", "0:1,1:1", "compact , delete",
    "compact,compact", "zstd", "uncompressed", "LogAppendTime",
)  # fmt: skip


@pytest.fixture(scope="module")
def addresses(tmp_path_factory) -> Iterator[tuple[str, str]]:
    with (
        servers.kafka(tmp_path_factory.mktemp("kafka"), fsync=False, nodes=1, settings=servers.QUICK_CLEANER) as kafka,
        Cluster(tmp_path_factory.mktemp("magnetar"), brokers=3, kafka=True) as cluster,
    ):
        yield kafka, cluster.kafka_servers.partition(",")[0]


@pytest.fixture
async def players(addresses, topic) -> AsyncIterator[tuple[Player, Player]]:
    async with Player(addresses[0], topic) as kafka, Player(addresses[1], topic) as magnetar:
        assert await kafka.create({}) == await magnetar.create({}) == 0
        yield kafka, magnetar


async def is_listed_difference(kafka: Player, step, expected, found, base_ms: int) -> bool:
    """Returns whether the manual lists the difference, and our result is the one that it describes."""
    if step[0] == "committed_offset":
        return expected[0] == ErrorCode.UNSTABLE_OFFSET_COMMIT and found == (0, kafka.final_offset(step[1]))
    if step[0] == "search" and step[3] == LATEST:
        return expected < found == await kafka.search(step[1], 0, EARLIEST)
    if step[0] == "fetch" and len(expected[1]) > 1:
        messages, (start, stable, end) = expected
        return found == (messages, [start, max(start, stable), end])
    if step[0] != "search" or (step[3] < 0 and step[3] != MAX_TIMESTAMP):
        return False
    _, partition, isolation, timestamp = step
    visible = [(position, record.timestamp) for position, record in (await kafka.fetch(partition, isolation))[0]]
    if timestamp == MAX_TIMESTAMP:
        timestamp = max((time_ms for _, time_ms in visible), default=base_ms)
        if timestamp < base_ms:  # The brokers' clocks decide.
            return found in visible
    return expected not in visible and found == next((one for one in visible if one[1] >= timestamp), (-1, -1))


@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
async def test_a_history_has_the_same_results(players, seed):
    base_ms = int(time.time() + 1_800) * 1_000
    ending = [("end", name, True) for name in "xy"] + [("fetch", n, level) for n in range(3) for level in (0, 1)]
    for step in [*history(Random(seed), base_ms, STEPS), *ending]:
        print(step)
        expected, found = await asyncio.gather(*(getattr(player, step[0])(*step[1:]) for player in players))
        print(f"  {expected!s:.100}")
        if found != expected and not await is_listed_difference(players[0], step, expected, found, base_ms):
            assert found == expected, step
    assert all(offsets == list(range(len(offsets))) for offsets in players[1].offsets.values())


async def test_every_setting_that_kafka_accepts_is_accepted(players):
    kafka, magnetar = players
    asked = [{one["name"]: value} for one in await kafka.settings() for value in (one["value"], *VALUES)]
    accepted = [one for one in asked if not await kafka.create(one, validate_only=True)]
    assert len(accepted) > 100
    assert [one for one in accepted if await magnetar.create(one, validate_only=True)] == []


async def test_compaction_leaves_the_same_messages(players):
    """Both keep the active segment, and from the earlier segments the last committed value of each key."""

    async def play(player: Player) -> None:
        rng, time_ms = Random(FIRST), int(time.time()) * 1_000
        for name, value in {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}.items():
            await player.alter(name, 0, value)

        def records(time_ms: int) -> list[KafkaRecord]:
            return [KafkaRecord(rng.choice([None, b"v"]), b"%d" % rng.randrange(9), (), time_ms) for _ in range(12)]

        for _ in range(12):
            await player.produce(0, rng.choice(["", "x"]), records(time_ms), rng.choice(CODECS))
            await player.end("x", rng.random() < 0.5)
        earlier, _ = await player.fetch(0, 1)
        span_s = int(time.time()) - time_ms // 1_000 + 1
        await player.alter("segment.ms", 0, f"{span_s}000")
        await asyncio.sleep(span_s + 1)
        await player.produce(0, "", active := records(int(time.time() * 1_000)), 0)
        expected = [*sorted({one[1].key: one for one in earlier}.values()), *enumerate(active, 144)]
        found, _ = await eventually(lambda: player.fetch(0, 1), lambda found: len(found[0]) <= len(expected))
        assert found == expected

    await asyncio.gather(*map(play, players))
