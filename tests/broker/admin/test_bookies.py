"""Bookies are listed, drained and removed. An order that would cost copies is refused, a dry run changes nothing."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from magnetar.broker.admin.bookies import BookieAdmin
from magnetar.metadata.model.codec import (
    decode_cookie,
    decode_drain,
    encode_bookie,
    encode_cookie,
    encode_drain,
    encode_ledger,
    encode_loss,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    NO_ENTRY,
    REPAIRED,
    VACANT,
    BookieRegistration,
    BookieState,
    Cookie,
    Drain,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Loss,
    Replicas,
)
from magnetar.metadata.store import Delete, MetadataStore, MetadataUnavailable, Operation, Put
from magnetar.node.rpc import RpcError
from magnetar.v1 import admin_pb2, common_pb2, metadata_pb2
from magnetar.v1 import repair_pb2 as pb
from testing import snapshots
from testing.faulty_store import FaultyStore, before, lose_reply, lose_request
from testing.memory_store import MemoryStore

KEYS = Keyspace("test")
REFUSED = common_pb2.ERROR_REASON_REFUSED


async def no_open_ledgers() -> tuple[dict[str, int], set[int]]:
    return {}, set()


class World:
    def __init__(self, store: Any) -> None:
        self.store = store
        self.admin = BookieAdmin(store, KEYS, Replicas(3, 3, 2), lambda: 7, no_open_ledgers)

    async def add(self, *names: str, state: BookieState = BookieState.WRITABLE, rack: str = "") -> None:
        for name in names:
            cookie = Put(KEYS.cookie(name), encode_cookie(Cookie(name, "i", "c", "d")))
            await self.store.txn(
                [], [cookie, Put(KEYS.bookie(name), encode_bookie(BookieRegistration(name, name, rack, state)))]
            )

    async def drain(self, bookie: str, *, dry_run: bool = False) -> pb.DrainBookieResponse:
        request = pb.DrainBookieRequest(bookie_id=bookie, dry_run=dry_run)
        return await self.admin.drain(request, None)

    async def undrain(self, bookie: str, *, dry_run: bool = False) -> pb.UndrainBookieResponse:
        request = pb.UndrainBookieRequest(bookie_id=bookie, dry_run=dry_run)
        return await self.admin.undrain(request, None)

    async def decommission(self, bookie: str, *, dry_run: bool = False) -> None:
        request = pb.DecommissionBookieRequest(bookie_id=bookie, dry_run=dry_run)
        await self.admin.decommission(request, None)

    async def keys(self, prefix: str) -> list[str]:
        return [item.key for item in (await self.store.range(prefix)).items]


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with MemoryStore() as store:
        yield World(store)


async def test_a_drain_is_recorded_once_and_ended(world: World) -> None:
    await world.add("a", "b", "c", "d")
    await world.store.txn([], [Put(KEYS.index("a", n), b"") for n in (1, 2)])
    assert await world.drain("a", dry_run=True) == pb.DrainBookieResponse(changed=True, ledgers=2)
    assert await world.keys(KEYS.bookie_drains_prefix()) == []
    assert await world.drain("a") == pb.DrainBookieResponse(changed=True, ledgers=2)
    found = await world.store.get(KEYS.bookie_drain("a"))
    assert decode_drain(found.value) == Drain("a", 7)
    assert await world.drain("a") == pb.DrainBookieResponse(changed=False, ledgers=2)
    assert await world.undrain("a", dry_run=True) == pb.UndrainBookieResponse(changed=True, ledgers=2)
    assert await world.undrain("a") == pb.UndrainBookieResponse(changed=True, ledgers=2)
    assert await world.undrain("a") == pb.UndrainBookieResponse(changed=False, ledgers=2)
    assert await world.keys(KEYS.bookie_drains_prefix()) == []


async def test_a_drain_is_refused_when_too_few_bookies_would_accept_new_ledgers(world: World) -> None:
    await world.add("a", "b", "c")
    await world.add("d", state=BookieState.READ_ONLY)
    with pytest.raises(RpcError, match=r"too few bookies would be left .* left=`2` needed=`3`") as refused:
        await world.drain("a")
    assert refused.value.reason == REFUSED
    await world.add("e")
    await world.drain("a")
    with pytest.raises(RpcError, match="left=`2`"):
        await world.drain("b")
    await world.store.txn([], [Delete(KEYS.bookie("e"))])
    assert not (await world.drain("a")).changed, "a repeated drain returns the progress"


async def test_a_drain_that_leaves_ledgers_in_fewer_racks_warns_and_is_recorded(world: World) -> None:
    for rack in ("r1", "r2"):
        await world.add(f"{rack}a", f"{rack}b", rack=rack)
    await world.add("only", rack="r3")
    await world.add("full", rack="r3", state=BookieState.READ_ONLY)
    await world.store.txn([], [Put(KEYS.index(name, 1), b"") for name in ("r1a", "only")])
    for dry_run in (True, False):
        response = await world.drain("only", dry_run=dry_run)
        assert response.changed
        assert response.warning.startswith(
            "only is the only bookie of rack r3 that accepts copies: its segments will be spread"
        )
    assert (await world.undrain("only")).changed
    assert not (await world.drain("r1a", dry_run=True)).warning, "another bookie of its rack accepts copies"
    await world.add("spare", rack="r4")
    assert not (await world.drain("only", dry_run=True)).warning, "three racks are left, for three copies"


async def test_drains_are_checked_together_and_start_together(world: World) -> None:
    await world.add("a1", "a2", rack="a")
    await world.add("b1", "b2", rack="b")
    await world.store.txn([], [Put(KEYS.index(name, 1), b"") for name in ("a1", "a2")])
    for dry_run in (True, False):
        with pytest.raises(RpcError, match="too few bookies"):
            await world.admin.drain(pb.DrainBookieRequest(bookie_ids=["a1", "a2"], dry_run=dry_run), None)
    assert not (await world.store.range(KEYS.bookie_drains_prefix())).items
    await world.add("b3", rack="b")
    for is_new in (True, False):
        response = await world.admin.drain(pb.DrainBookieRequest(bookie_ids=["a1", "a2"]), None)
        assert (response.changed, response.ledgers) == (is_new, 2)
        assert response.warning.count("no other bookie of rack a accepts copies") == 1
    assert len((await world.store.range(KEYS.bookie_drains_prefix())).items) == 2


async def test_a_drain_is_refused_if_it_does_not_fit_beside_other_drains_and_open_segments(world: World) -> None:
    await world.add(*"abcde")
    for name in "cde":
        await world.store.txn([], [Put(KEYS.bookie(name), encode_bookie(snapshots.bookie(name, disk=1000, free=260)))])
    for number, name in enumerate("aaaabbbb", 1):
        record = encode_ledger(snapshots.ledger(number, name, length=100))
        await world.store.txn([], [Put(KEYS.ledger(number), record), Put(KEYS.index(name, number), b"")])
    await world.drain("a")
    for dry_run in (True, False):
        with pytest.raises(RpcError, match=r"too little disk space .* missing_bytes=`200`"):
            await world.drain("b", dry_run=dry_run)
    await world.store.txn([], [Delete(KEYS.ledger(1)), Delete(KEYS.ledger(2))])
    assert "will be 94% full" in (await world.drain("b", dry_run=True)).warning

    async def open_bytes() -> tuple[dict[str, int], set[int]]:
        return {"b": 30}, set()

    world.admin.open_bytes = open_bytes
    with pytest.raises(RpcError, match="missing_bytes=`30`"):
        await world.drain("b")


def with_change_before(store: MetadataStore, operation: Operation) -> FaultyStore:
    """Another server's change comes before the first transaction."""
    faulty = FaultyStore(store)
    faulty.faults.append(before(lambda: store.txn([], [operation])))
    return faulty


async def test_of_two_simultaneous_drains_that_leave_too_few_bookies_the_second_is_refused(world: World) -> None:
    await world.add("a", "b", "c", "d")
    late = World(with_change_before(world.store, Put(KEYS.bookie_drain("b"), encode_drain(Drain("b")))))
    with pytest.raises(RpcError, match="conflicted with another change to the cluster"):
        await late.drain("a")
    with pytest.raises(RpcError, match="left=`2`"):
        await late.drain("a")


@pytest.mark.parametrize("verb", ["drain", "undrain", "decommission"])
async def test_an_unknown_bookie_is_refused(world: World, verb: str) -> None:
    await world.add("a", "b", "c", "d")
    with pytest.raises(RpcError, match="there is no such bookie"):
        await getattr(world, verb)("x")
    with pytest.raises(RpcError, match="invalid bookie id"):
        await getattr(world, verb)("../a")


async def test_a_bookie_is_removed_when_it_is_empty_and_has_stopped(world: World) -> None:
    await world.add("a", "b", "c", "d")
    await world.store.txn([], [Put(KEYS.index("a", 1), b"")])
    with pytest.raises(RpcError, match=r"the bookie still stores data: drain it first.* ledgers=`1`"):
        await world.decommission("a")
    await world.drain("a")
    await world.store.txn([], [Delete(KEYS.index("a", 1)), Put(KEYS.loss("a"), encode_loss(Loss("a", 1)))])
    with pytest.raises(RpcError, match="the bookie is running: stop it"):
        await world.decommission("a")
    await world.store.txn([], [Delete(KEYS.bookie("a"))])
    await world.decommission("a", dry_run=True)
    assert KEYS.cookie("a") in await world.keys(KEYS.cookies_prefix())
    await world.decommission("a")
    for prefix in (KEYS.cookies_prefix(), KEYS.bookie_drains_prefix(), KEYS.losses_prefix()):
        assert not [key for key in await world.keys(prefix) if key.endswith("/a")]


async def test_a_bookie_that_starts_while_it_is_removed_stays(world: World) -> None:
    await world.add("a", "b", "c", "d")
    registered = await world.store.get(KEYS.bookie("a"))
    await world.store.txn([], [Delete(KEYS.bookie("a"))])
    late = World(with_change_before(world.store, Put(KEYS.bookie("a"), registered.value)))
    with pytest.raises(RpcError, match="conflicted with another change to the cluster"):
        await late.decommission("a")
    assert KEYS.cookie("a") in await world.keys(KEYS.cookies_prefix())


async def test_a_bookie_without_a_session_is_listed_as_lost() -> None:
    async with MemoryStore() as store:
        registered = BookieRegistration("b1", "host:1", "rack7", BookieState.READ_ONLY, 10, 20, http_address="host:2")
        changes: list[Operation] = [
            Put(KEYS.bookie("b1"), encode_bookie(registered)),
            *(Put(KEYS.cookie(name), encode_cookie(Cookie(name, "i", "test", "d"))) for name in ("b0", "b1")),
            *(Put(KEYS.index("b0", number), b"") for number in (7, 8)),
        ]
        await store.txn([], changes)
        response = await BookieAdmin(store, KEYS, Replicas(3, 3, 2), lambda: 7, no_open_ledgers).list_bookies(
            admin_pb2.ListBookiesRequest(), None
        )
    lost, read_only = response.bookies
    assert (lost.bookie_id, lost.state, lost.ledgers) == ("b0", metadata_pb2.BOOKIE_STATE_UNSPECIFIED, 2)
    assert (read_only.bookie_id, read_only.state) == ("b1", metadata_pb2.BOOKIE_STATE_READ_ONLY)
    assert (read_only.address, read_only.rack, read_only.disk_free_bytes) == ("host:1", "rack7", 10)


def ledger(*fragments: Fragment, last_entry: int, length: int, state: LedgerState = LedgerState.CLOSED) -> LedgerRecord:
    return LedgerRecord(
        7, 1, LedgerPurpose.DATA, state, 1, b"token", 3, 2, fragments, last_entry=last_entry, length=length
    )


def test_each_bookie_of_a_closed_ledger_stores_its_share_of_each_fragment() -> None:
    all_three = Fragment(0, ("a", "b", "c"))
    assert ledger(all_three, last_entry=9, length=1000).bytes_held() == {"a": 1000, "b": 1000, "c": 1000}
    changed = ledger(all_three, Fragment(8, ("a", "b", "d")), last_entry=9, length=1000)
    assert changed.bytes_held() == {"a": 1000, "b": 1000, "c": 800, "d": 200}
    striped = ledger(Fragment(0, ("a", "b", "c", "d")), last_entry=9, length=1000)
    assert striped.bytes_held() == {"a": 750, "b": 750, "c": 750, "d": 750}


def test_an_empty_or_open_ledger_has_no_known_bytes() -> None:
    all_three = Fragment(0, ("a", "b", VACANT))
    assert ledger(all_three, last_entry=NO_ENTRY, length=0).bytes_held() == {}
    assert ledger(all_three, last_entry=9, length=9, state=LedgerState.OPEN).bytes_held() == {}
    # A fragment that begins after the end of the ledger holds nothing.
    beyond = ledger(all_three, Fragment(5, ("c", "d", "e")), last_entry=3, length=40)
    assert beyond.bytes_held()["e"] == 0


async def test_a_lost_disk_is_forgotten_once_and_only_of_a_bookie_that_is_away(world: World) -> None:
    await world.add("a")
    await world.store.txn([], [Put(KEYS.index("a", n), b"") for n in (1, 2)])

    async def forget(*, dry_run: bool = False) -> int:
        request = pb.ForgetDiskRequest(bookie_id="a", dry_run=dry_run)
        return (await world.admin.forget_disk(request, None)).ledgers

    with pytest.raises(RpcError, match="the bookie is running"):
        await forget()
    await world.store.txn([], [Delete(KEYS.bookie("a"))])
    assert await forget(dry_run=True) == 2
    assert decode_cookie((await world.store.get(KEYS.cookie("a"))).value).directory_id == "d"
    assert await forget() == 2
    assert decode_cookie((await world.store.get(KEYS.cookie("a"))).value) == Cookie("a", "i", "c", REPAIRED)


async def test_a_bookie_is_decommissioned_although_the_store_does_not_answer_in_time(world: World) -> None:
    """Else the next attempt finds no such bookie, and a script that repeats the command until it succeeds goes on."""
    world = World(FaultyStore(world.store))
    await world.add("a")
    await world.store.txn([], [Delete(KEYS.bookie("a"))])
    world.store.faults += [lose_request, lose_reply]
    with pytest.raises(MetadataUnavailable):
        await world.decommission("a")
    await world.decommission("a")
    assert await world.keys(KEYS.cookies_prefix()) == []


async def test_the_end_of_a_drain_is_reported_although_the_store_does_not_answer_in_time(world: World) -> None:
    world = World(FaultyStore(world.store))
    await world.add("a", "b", "c", "d")
    await world.drain("a")
    world.store.faults.append(lose_reply)
    assert (await world.undrain("a")).changed
