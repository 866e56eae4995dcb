"""During an incident, commands name the cause once, say what they wait for, and show no unknown number as 0."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from magnetar.broker.health.record_cache import SHARDS_MIN
from magnetar.cli.framework.waiting import NOTES_MAX, WaitNotes
from magnetar.client import EARLIEST
from magnetar.runtime.waits import Wait
from magnetar.tier.store import StoreUnavailable
from testing.broker_world import TOPIC, eventually
from testing.forked_server import ForkedServer
from testing.tier_world import Tiered, tiered_cluster


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[Tiered]:
    async with tiered_cluster(tmp_path) as world:
        await world.client.admin.subscriptions.create(TOPIC, "s", start=EARLIEST)
        async with world.client.producer(TOPIC) as producer:
            await producer.send(b"one")
        yield world


def start(world: Tiered, command: str) -> Any:
    words = [*command.split(), "--server", world.broker.address]
    return ForkedServer(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


async def run(world: Tiered, command: str, code: int = 0) -> str:
    with start(world, command) as process:
        text = "".join(await asyncio.to_thread(process.communicate, timeout=60))
    assert process.returncode == code, text
    return text


async def waits_for(world: Tiered, command: str, cause: str) -> None:
    with start(world, command) as process:
        try:
            notes = (cause in line for line in process.stderr if line.startswith("still waiting for "))
            assert await asyncio.wait_for(asyncio.to_thread(any, notes), 40), command
        finally:
            process.kill()


@pytest.mark.slow
async def test_health_says_what_is_cached_and_what_was_not_checked(world: Tiered) -> None:
    cache = world.broker.record_cache
    cache.start_if_large(SHARDS_MIN)
    await eventually(lambda: cache.cached() is not None)
    cached, fresh = await run(world, "cluster health"), await run(world, "cluster health --fresh")
    for text in ("cached records            at most ", "uploads to the object store was not checked"):
        assert text in cached
        assert text not in fresh


@pytest.mark.slow
async def test_commands_name_a_bookie_that_is_down(world: Tiered) -> None:
    await world.bookies.pop("bookie0").stop()
    await world.new_broker(crash=True)
    commands = f"read {TOPIC}", f"consume {TOPIC} -g s", f"produce {TOPIC} -m x"
    await asyncio.gather(*(waits_for(world, command, "bookie0") for command in commands))
    health = await run(world, "cluster health", 10)
    assert health.startswith("problem  Bookie bookie0 is down.\neffect   1 topic is unavailable.")
    assert health.count("problem") == 1
    assert "cannot be served" in await run(world, "cluster health --all", 10)
    assert "not counted" in await run(world, f"subscriptions list {TOPIC}")
    assert "unknown" in await run(world, f"topics describe {TOPIC}")
    assert "unknown" in await run(world, "bookies list")


@pytest.mark.slow
async def test_a_command_prints_the_error_of_the_metadata_store(world: Tiered) -> None:
    world.store.silent = True
    await waits_for(world, "cluster health", "no answer")
    world.store.heal()


@pytest.mark.slow
async def test_commands_name_an_object_store_that_is_down(world: Tiered, monkeypatch: pytest.MonkeyPatch) -> None:
    async def deny(*_: object) -> None:
        raise StoreUnavailable("access denied")

    await world.publish()
    await world.evicted()
    monkeypatch.setattr(world.bucket, "read", deny)
    await world.publish()
    commands = f"read {TOPIC}", f"consume {TOPIC} -g s", f"tier offload {TOPIC} --wait"
    await asyncio.gather(*(waits_for(world, command, "access denied") for command in commands))
    await run(world, f"tier offload {TOPIC} --wait --timeout 1", 124)


def test_a_cause_is_printed_once_for_all_shards(capsys: pytest.CaptureFixture[str]) -> None:
    show = WaitNotes()
    for shard in range(100):
        show(Wait("topic t", f"no bookie (shard=`{shard}`)"))
        show(Wait("topic t"))
    assert capsys.readouterr().err == "still waiting for topic t: no bookie (shard=`0`)\n"
    for number in range(100):
        show(Wait("topic t", f"error {number}"))
    assert capsys.readouterr().err.count("\n") == NOTES_MAX - 1
