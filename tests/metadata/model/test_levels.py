"""The level of a cluster: what it allows, and when it can be raised."""

import asyncio
import os
import subprocess
import sys

import pytest

from magnetar.metadata.cluster.feature_level import (
    ClusterTooNew,
    ClusterTooOld,
    feature_blocker,
    raise_level,
    read_level,
    read_versions,
)
from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.model.codec import encode_bookie, encode_broker, encode_counter, encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import (
    BASE_FEATURES,
    BASE_LEVEL,
    BOOKIE_FEATURES,
    FEATURES,
    NEWEST_LEVEL,
    SAFE_DEFAULTS,
    Versions,
)
from magnetar.metadata.model.records import BookieRegistration, BrokerRegistration
from magnetar.metadata.store import Delete, Put
from testing.memory_store import MemoryStore
from testing.released_version import released_environment

KEYSPACE = Keyspace("one")


@pytest.mark.parametrize(
    ("versions", "possible", "obstacle"),
    [
        (Versions(NEWEST_LEVEL, {"a": FEATURES, "b": FEATURES}), NEWEST_LEVEL, ""),
        (Versions(BASE_LEVEL, {"a": FEATURES, "b": FEATURES}), NEWEST_LEVEL, "`magnetar cluster level --raise`"),
        (
            Versions(BASE_LEVEL, {"a": FEATURES, "b": BASE_FEATURES}),
            BASE_LEVEL,
            "broker b runs an older version: upgrade it",
        ),
        (Versions(NEWEST_LEVEL, {"a": [*FEATURES, "x"], "b": (), "c": ()}), NEWEST_LEVEL, "broker b (and 1 more) runs"),
        (Versions(BASE_LEVEL, {}), NEWEST_LEVEL, "--raise"),
    ],
)
def test_a_feature_waits_for_every_broker_and_for_the_level(versions: Versions, possible: int, obstacle: str) -> None:
    assert versions.possible_level == possible
    found = versions.obstacle(SAFE_DEFAULTS)
    assert (obstacle in found) if obstacle else not found


async def test_a_new_cluster_has_the_newest_level_and_one_of_the_first_release_is_raised_to_the_base() -> None:
    async with MemoryStore() as store:
        await join_cluster(store, KEYSPACE)
        assert await read_level(store, KEYSPACE) == NEWEST_LEVEL
        old = Keyspace("old")
        await store.txn([], [Put(old.instance(), encode_text("1234"))])
        assert await join_cluster(store, old) == "1234"
        assert await read_level(store, old) == BASE_LEVEL


def servers(broker=FEATURES, bookie=BOOKIE_FEATURES, without=""):
    broker, bookie = (tuple(name for name in some if name not in (SAFE_DEFAULTS, without)) for some in (broker, bookie))
    return [
        Put(KEYSPACE.broker("b"), encode_broker(BrokerRegistration("b", "h:1", features=broker))),
        Put(KEYSPACE.bookie("k"), encode_bookie(BookieRegistration("k", "h:2", features=bookie))),
    ]


def cluster_at(level):
    return [Put(KEYSPACE.instance(), encode_text("1234")), Put(KEYSPACE.level(), encode_counter(level))]


@pytest.mark.parametrize("level", [7, 11, BASE_LEVEL])
async def test_servers_that_join_the_previous_release_at_once_leave_it_at_the_base_level(level):
    async with MemoryStore() as store:
        await store.txn([], [*cluster_at(level), *servers()])
        assert await asyncio.gather(*(join_cluster(store, KEYSPACE) for _ in range(3))) == ["1234"] * 3
        assert await read_level(store, KEYSPACE) == BASE_LEVEL
        assert (await read_versions(store, KEYSPACE)).possible_level == BASE_LEVEL


@pytest.mark.parametrize(
    ("registered", "named"),
    [
        (servers(without="group-acls"), "broker b runs"),
        (servers(bookie=()), "bookie k runs"),
        (servers(without="cordons"), r"broker b \(and 1 more\) runs"),
    ],
)
async def test_a_server_does_not_join_beside_one_that_is_older_than_the_previous_release(registered, named):
    async with MemoryStore() as store:
        await store.txn([], [*cluster_at(11), *registered])
        with pytest.raises(ClusterTooOld, match=f"{named} a version before 0.6.0.*upgrade.*or stop them all"):
            await join_cluster(store, KEYSPACE)
        assert await read_level(store, KEYSPACE) == 11
        await store.txn([], [Delete(one.key) for one in registered])
        await join_cluster(store, KEYSPACE)
        assert await read_level(store, KEYSPACE) == BASE_LEVEL


async def test_a_server_that_may_not_create_the_cluster_writes_nothing_into_an_empty_store():
    async with MemoryStore() as store:
        assert await join_cluster(store, KEYSPACE, may_create=False) == ""
        assert not (await store.range(KEYSPACE.root)).items


async def test_a_raised_level_is_never_lowered() -> None:
    async with MemoryStore() as store:
        await asyncio.gather(*(raise_level(store, KEYSPACE, level) for level in (1, 2, 3, 2, 1)))
        assert await read_level(store, KEYSPACE) == 3


async def test_an_older_version_does_not_join_a_cluster_of_a_higher_level() -> None:
    async with MemoryStore() as store:
        await join_cluster(store, KEYSPACE)
        await store.txn([], [Put(KEYSPACE.level(), encode_counter(NEWEST_LEVEL + 1))])
        with pytest.raises(ClusterTooNew, match="install a newer version"):
            await join_cluster(store, KEYSPACE)


async def test_the_broker_that_has_to_be_upgraded_is_named() -> None:
    async with MemoryStore() as store:
        await join_cluster(store, KEYSPACE)
        registrations = [BrokerRegistration("new", "h:1", features=FEATURES), BrokerRegistration("old", "h:2")]
        await store.txn([], [Put(KEYSPACE.broker(r.broker_id), encode_broker(r)) for r in registrations])
        assert (await read_versions(store, KEYSPACE)).too_old(NEWEST_LEVEL) == ["old"]
        assert "broker old runs an older version" in await feature_blocker(store, KEYSPACE, SAFE_DEFAULTS)


def test_servers_and_brokers_name_every_feature_that_the_previous_release_looks_for(tmp_path):
    program = "from magnetar.metadata.model import levels; print(*levels.FEATURES); print(*levels.BOOKIE_FEATURES)"
    released = os.environ | released_environment(tmp_path, "df0637d0")
    printed = subprocess.run([sys.executable, "-c", program], env=released, capture_output=True, text=True, check=True)
    of_brokers, of_bookies = map(str.split, printed.stdout.splitlines())
    assert Versions(BASE_LEVEL, {}).enabled() == of_brokers
    assert (list(FEATURES), list(BOOKIE_FEATURES)) == ([*of_brokers, SAFE_DEFAULTS], [*of_bookies, SAFE_DEFAULTS])
