"""When automatic balancing starts, waits and stops. The test advances the time and carries out the moves."""

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from magnetar.ledger.placement.promises import Promises
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.model import codec
from magnetar.metadata.model.balancing import (
    BalancingSettings,
    BalancingState,
    BalancingStatus,
    decode_status,
    encode_settings,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import BOOKIE_FEATURES, FEATURES
from magnetar.metadata.model.records import (
    BrokerRegistration,
    CopyMove,
    CopyReason,
    CopyTask,
    Goal,
    LayoutShard,
    Loss,
    MoveState,
    OperationState,
    Policy,
    RepairSettings,
    Replicas,
    RetentionPolicy,
    ShardState,
    TieringPolicy,
    TopicRecord,
)
from magnetar.metadata.store import Delete, MetadataStore, MetadataUnavailable, Operation, Put, absent
from magnetar.repair.balancing.balancer_task import STALLED_S, Balancer
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.rebalance.requests import RebalanceRequests
from magnetar.roles.segment_lifetimes import segment_lifetimes
from testing.memory_store import MemoryStore
from testing.snapshots import DISK, bookie, ledger, moved

KEYS = Keyspace("test")
DELAY_S = BalancingSettings().delay_s
HOUR_US = 3600 * 1_000_000
LEDGERS = 40


class World:
    """Bookie a holds one ledger from each of the last 40 hours, and b has just joined."""

    def __init__(self, store: MetadataStore) -> None:
        self.store, self.now_s, self.registry = store, 0.0, CollectorRegistry()
        self.lifetimes: dict[int, int] = {}
        self.promises, self.open_segments = Promises(), []
        self.during_check: Callable[[], Awaitable[object]] | None = None
        self.requests = RebalanceRequests(store, KEYS, now_us=self.now_us, rng=random.Random(1))
        self.elect()

    def elect(self) -> None:
        metrics, leader = RepairMetrics.of(self.registry), absent(KEYS.election("successor"))
        self.balancer = Balancer(
            self.store, KEYS, metrics, self._lifetimes, self._open_segments, self.now_us, leader, self._promises
        )

    async def _open_segments(self):
        return self.open_segments

    async def _promises(self) -> Promises:
        return self.promises

    async def _lifetimes(self) -> dict[int, int]:
        if self.during_check is not None:
            await self.during_check()
        return self.lifetimes

    def now_us(self) -> int:
        return LEDGERS * HOUR_US + int(self.now_s * 1e6)

    async def write(self, *operations: Operation) -> None:
        await self.store.txn([], operations)

    async def register(self, name: str, used: float = 0.0, disk_id: str = "") -> None:
        one = replace(bookie(name, free=int(DISK * (1 - used))), features=BOOKIE_FEATURES, disk_stored_bytes=0)
        await self.store.txn([absent(KEYS.cookie(name))], [Put(KEYS.cookie(name), b"")])
        await self.write(Put(KEYS.bookie(name), codec.encode_bookie(replace(one, disk_id=disk_id))))

    async def after(self, seconds: float = DELAY_S) -> str:
        """Runs a pass now and another one later, and returns the state and its reason."""
        await self.balancer.step(self.now_s)
        self.now_s += seconds
        await self.balancer.step(self.now_s)
        status = decode_status((await self.store.get(KEYS.balancing_status())).value)
        return f"{status.state.name}: {status.reason}"

    async def finish(self) -> list[CopyMove]:
        """Ends the newest unfinished operation, and returns the moves that it made."""
        current = await self.requests.current()
        operation, name, moves = current.operation, current.operation.operation_id, []
        assert not operation.ended_us
        if operation.state is OperationState.RUNNING:
            operation = replace(operation, state=OperationState.DONE)
            moves = [replace(move, state=MoveState.DONE) for move in current.moves]
            await self.write(Put(KEYS.moves(name, 0), codec.encode_moves(moves)))
        for move in moves:
            stored = await ClusterRecords(self.store, KEYS).closed_ledger(move.ledger_id)
            await self.write(Put(KEYS.ledger(move.ledger_id), codec.encode_ledger(moved(stored.record, move))))
        await self.write(Put(KEYS.operation(name), codec.encode_operation(replace(operation, ended_us=1))))
        return moves

    async def apply(self) -> None:
        plan = await self.requests.plan(Goal.BYTES)
        await self.requests.apply(plan.goal, plan.revision, plan.moves, 1, b"operator")


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with MemoryStore() as store:
        await cluster_instance(store, KEYS)
        made = World(store)
        for name in "ab":
            await made.register(name)
        for n in range(1, LEDGERS + 1):
            await made.write(Put(KEYS.ledger(n), codec.encode_ledger(ledger(n, "a", created_us=n * HOUR_US))))
        yield made


MOVING = "MOVING: a holds 200% of its even share"
EVEN = "IDLE: the bookies are even"


async def test_a_round_starts_after_the_delay_and_an_even_cluster_causes_no_writes(world: World) -> None:
    assert await world.after(DELAY_S - 1) == "WAITING: the bookies have changed in the last 180 s"
    assert await world.after(1) == MOVING
    assert world.registry.get_sample_value("magnetar_repair_balancing_state", {"state": "moving"}) == 1
    assert len(await world.finish()) == 20
    assert await world.after() == EVEN
    revision = (await world.store.range(KEYS.level())).revision
    assert await world.after(10 * DELAY_S) == EVEN
    assert (await world.store.range(KEYS.level())).revision == revision


@pytest.mark.parametrize("change", [Delete(KEYS.balancing()), Put(KEYS.election("successor"), b"")])
async def test_an_upgraded_cluster_and_a_replaced_balancer_start_nothing(world: World, change: Operation) -> None:
    await world.write(change)
    for now_s in (0, DELAY_S):
        await world.balancer.step(now_s)
    assert await world.requests.operations() == []


@pytest.mark.parametrize(
    ("change", "state"),
    [
        (Delete(KEYS.bookie("b")), "WAITING: bookie b is down"),
        (Put(KEYS.copy(1, "a"), codec.encode_copy(CopyTask(1, "a", "b", CopyReason.LOST))), "WAITING: repair or a"),
        (Put(KEYS.repair(), codec.encode_repair(RepairSettings(enabled=False))), "WAITING: repair is switched off"),
        (Put(KEYS.restored(), b""), "WAITING: the metadata was restored"),
        (
            Put(KEYS.broker("x"), codec.encode_broker(BrokerRegistration("x", "x:1", features=FEATURES))),
            "WAITING: the br",
        ),
        (Put(KEYS.balancing(), encode_settings(BalancingSettings(enabled=False))), "OFF"),
    ],
)
async def test_a_round_yields_and_is_planned_again_later(world: World, change: Put | Delete, state: str) -> None:
    assert await world.after() == MOVING
    before = await world.store.get(change.key)
    await world.write(change)
    assert (await world.after(1)).startswith(state)
    assert await world.finish() == []
    await world.write(Delete(change.key) if before is None else Put(change.key, before.value))
    world.elect()
    assert await world.after() == MOVING


async def test_a_cordon_ends_the_round_and_leaves_balancing_idle(world):
    assert await world.after() == MOVING
    key = KEYS.bookie("b")
    cordoned = replace(codec.decode_bookie((await world.store.get(key)).value), cordoned=True)
    await world.write(Put(key, codec.encode_bookie(cordoned)))
    assert (await world.after(1)).startswith("WAITING: the bookies have changed")
    assert await world.finish() == []
    assert await world.after() == EVEN


async def test_nothing_moves_during_a_rolling_restart(world: World) -> None:
    for name in "abab":
        await world.write(Delete(KEYS.bookie(name)))
        await world.register(name)
        assert (await world.after(DELAY_S - 1)).startswith("WAITING")


async def test_a_bookie_that_is_gone_for_good_does_not_stop_balancing(world: World) -> None:
    await world.write(Put(KEYS.cookie("x"), b""), Put(KEYS.loss("x"), codec.encode_loss(Loss("x", 1, given_up=True))))
    assert await world.after() == MOVING


async def test_the_bookies_are_not_called_even_while_a_lost_one_awaits_repair(world: World) -> None:
    await world.write(Put(KEYS.cookie("x"), b""), Put(KEYS.loss("x"), codec.encode_loss(Loss("x", 1, given_up=True))))
    task = CopyTask(99, "x", "", CopyReason.LOST, problem="no target")
    await world.write(Put(KEYS.copy(99, "x"), codec.encode_copy(task)))
    assert await world.after() == MOVING
    await world.finish()
    assert (await world.after()).startswith("WAITING: bookie x is lost")
    await world.write(Delete(KEYS.copy(99, "x")))
    assert await world.after(1) == EVEN


async def test_an_operators_plan_replaces_a_running_round(world: World) -> None:
    assert await world.after() == MOVING
    await world.apply()
    assert [one.state.name for one in await world.requests.operations()] == ["CANCELLED", "RUNNING"]
    assert await world.after() == "WAITING: rebalance-2 has not ended"
    assert len(await world.finish()) == 20


async def test_the_skew_is_measured_again_as_soon_as_an_operators_rebalance_has_ended(world: World) -> None:
    async def skew() -> float | None:
        assert (await world.after(1)).startswith("WAITING")
        return decode_status((await world.store.get(KEYS.balancing_status())).value).skew

    assert await skew() == 1
    await world.apply()
    assert await skew() is None
    await world.finish()
    assert await skew() == 0


async def test_no_round_starts_if_an_operator_was_faster(world: World) -> None:
    await world.after(1)
    world.during_check = world.apply
    await world.after()
    assert [one.trigger for one in await world.requests.operations()] == [""]


@pytest.mark.parametrize("rolls_back", [True, False])
@pytest.mark.parametrize("adds_bookie", [True, False])
async def test_a_rollback_or_a_cancellation_is_not_undone(world: World, rolls_back: bool, adds_bookie: bool) -> None:
    await world.after()
    if rolls_back:
        await world.finish()
        await world.requests.roll_back("rebalance-1", 0, b"back")
    else:
        await world.requests.change("rebalance-1", state=OperationState.CANCELLED)
    await world.finish()
    world.elect()
    assert (await world.after(1000 * DELAY_S)).startswith("HELD: an operator left the bookies uneven")
    if adds_bookie:
        await world.register("c")
    else:
        await world.write(Put(KEYS.balancing(), encode_settings(BalancingSettings(True, resumed_after=2))))
    assert (await world.after()).startswith("MOVING")


async def test_an_operators_segments_leave_only_a_disk_that_is_nearly_read_only(world: World) -> None:
    await world.apply()
    await world.finish()
    assert await world.after() == EVEN
    await world.register("b", used=0.85)
    assert (await world.after(1)).startswith("BLOCKED: the disk of b is 85% full")
    await world.register("b", used=0.91)
    assert await world.after(1) == "MOVING: the disk of b is 91% full"
    assert [move.source for move in await world.finish()] == ["b"] * 20


async def test_a_round_is_planned_again_when_its_target_fills_up(world: World) -> None:
    await world.after()
    await world.register("b", used=0.85)
    await world.after(1)
    assert await world.finish() == []


async def test_segments_that_retention_will_soon_delete_are_neither_moved_nor_counted(world: World) -> None:
    world.lifetimes = {1: 37 * HOUR_US + HOUR_US // 2}
    await world.write(Delete(KEYS.ledger(1)))
    await world.after()
    assert len(await world.finish()) == 18, "half of the 37 ledgers that last, rather than of all 39"


async def test_a_backlog_that_is_being_consumed_moves_only_off_a_filling_disk(world: World) -> None:
    await world.after(1)
    await world.write(*(Delete(KEYS.ledger(n)) for n in (1, 2, 3)))
    assert "will soon be deleted" in await world.after()
    await world.register("a", used=0.81)
    assert await world.after(1) == "MOVING: the disk of a is 81% full"


async def test_a_stalled_round_is_replaced_by_one_without_its_ledger(world: World) -> None:
    await world.after()
    stalled = replace((await world.requests.current()).operation, problems=("ledger 40: no source",))
    task = CopyTask(40, "a", "b", CopyReason.REBALANCE, "rebalance-1", problem="no source")
    await world.write(Put(KEYS.operation("rebalance-1"), codec.encode_operation(stalled)))
    await world.write(Put(KEYS.copy(40, "a"), codec.encode_copy(task)))
    assert await world.after(STALLED_S) == "BLOCKED: rebalance-1 is stalled: ledger 40: no source"
    await world.finish()
    await world.after(1)
    assert max(move.ledger_id for move in await world.finish()) == 39


@pytest.mark.parametrize(
    ("policy", "lifetimes"),
    [
        (Policy(), {}),
        (Policy(keeping=RetentionPolicy(ttl_us=5)), {1: 5}),
        (Policy(keeping=RetentionPolicy(retention_us=9, ttl_us=5)), {1: 9}),
        (Policy(keeping=RetentionPolicy(retention_us=9), tiering=TieringPolicy(2, local_retention_us=3)), {1: 3}),
    ],
)
async def test_retention_and_eviction_limit_the_lifetime(
    world: World, policy: Policy, lifetimes: dict[int, int]
) -> None:
    topic = TopicRecord("a/b/c", 1, (LayoutShard(1, 0, 65535, ShardState.OPEN),))
    await world.write(
        Put(KEYS.topic(topic.topic), codec.encode_topic(topic)), Put(KEYS.policy("a/b"), codec.encode_policy(policy))
    )
    assert await segment_lifetimes(world.store, KEYS) == lifetimes


def test_the_stored_forms_do_not_change() -> None:
    assert encode_settings(BalancingSettings(True, 5, 2.0, 7)).hex() == "080110051900000000000000402007"
    assert decode_status(bytes.fromhex("08051201782003")) == BalancingStatus(BalancingState.HELD, "x", None, 3)


@pytest.mark.parametrize(("disk_id", "state"), [("shared", "MOVING"), ("", "IDLE")])
async def test_a_round_leaves_a_quarter_free_only_on_separate_disks(world: World, disk_id: str, state: str) -> None:
    for name in "ab":
        await world.register(name, 0.78, disk_id)
    assert (await world.after()).startswith(state)


@pytest.mark.parametrize("is_lost", [False, True], ids=["progress is stored first", "the request is lost"])
async def test_a_failed_cancellation_is_repeated_even_after_the_delay(world: World, monkeypatch, is_lost: bool) -> None:
    assert await world.after() == MOVING
    await world.register("c")

    async def disturbed(*arguments):
        monkeypatch.undo()
        if is_lost:
            raise MetadataUnavailable("no response")
        stored = await world.store.get(KEYS.operation("rebalance-1"))
        await world.write(Put(stored.key, stored.value))
        return await world.store.txn(*arguments)

    monkeypatch.setattr(world.store, "txn", disturbed)
    with suppress(MetadataUnavailable):
        await world.balancer.step(world.now_s)
    assert [one.state.name for one in await world.requests.operations()] == ["RUNNING"]
    world.now_s += DELAY_S
    assert await world.after() == "WAITING: the plan of rebalance-1 is out of date"
    assert await world.finish() == []
    assert (await world.after()).startswith("MOVING")
    assert {move.target for move in await world.finish()} == {"b", "c"}


ADDING = "MOVING: 40 segments with fewer copies than the policy demands"
TWO_COPIES = Promises({1: Replicas(2, 2, 2)})


async def test_copies_are_added_after_an_operators_rebalance_but_not_after_a_cancellation(world: World) -> None:
    plan = await world.requests.plan(Goal.BYTES)
    await world.requests.apply(plan.goal, plan.revision, plan.moves[:1], 1, b"operator")
    await world.finish()
    assert (await world.after()).startswith("HELD: an operator left the bookies uneven")
    world.promises = TWO_COPIES
    assert await world.after() == ADDING
    await world.requests.change("rebalance-2", state=OperationState.CANCELLED)
    await world.finish()
    assert (await world.after()).startswith("HELD: an operator left segments below the policy with rebalance-2")


async def test_a_round_stops_adding_copies_when_the_policy_is_lowered_again(world: World) -> None:
    world.promises = TWO_COPIES
    assert await world.after() == ADDING
    world.promises = Promises({1: Replicas(1, 1, 1)})
    await world.after(1)
    assert (await world.requests.current()).operation.state is OperationState.CANCELLED


async def test_a_disk_that_open_segments_fill_gives_up_its_closed_ones(world):
    for n in range(1, LEDGERS + 1):
        record = ledger(n, "ab"[n % 2], length=DISK // 100, created_us=n * HOUR_US)
        await world.write(Put(KEYS.ledger(n), codec.encode_ledger(record)))
    for name, used in (("a", 0.85), ("b", 0.2)):
        one = replace(bookie(name, free=int(DISK * (1 - used))), disk_stored_bytes=int(DISK * used))
        await world.write(Put(KEYS.bookie(name), codec.encode_bookie(one)))
    world.open_segments = [ledger(100, "a", length=int(0.65 * DISK))]

    assert await world.after() == "MOVING: the disk of a is 85% full"
    assert {move.source for move in await world.finish()} == {"a"}
