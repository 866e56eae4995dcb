"""Layouts that brokers push: a client follows a shard to its next owner, but not every outdated layout."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from magnetar.client import EARLIEST, Client, connect
from magnetar.client._transport import bootstrap
from magnetar.client._transport import lookup as client_layouts
from magnetar.client._transport import reconnect as client_links
from magnetar.client._transport.bootstrap import Brokers
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import broker_pb2
from testing.scripted_broker import Fate, ScriptedBroker, ScriptedCluster, Shard, Topic, error

TIMEOUT_S = 20.0
WITHOUT_LIMIT_S = 1000.0
ASKS_EVERY_S = 0.01


class World:
    """Two brokers that push, a topic whose shard the first one owns, and a client that knows the second one."""

    def __init__(self, cluster: ScriptedCluster, topic: Topic) -> None:
        self.cluster = cluster
        self.topic = topic
        self.a, self.b = cluster.brokers

    @property
    def shard(self) -> Shard:
        (shard,) = self.topic.shards.values()
        return shard

    async def watched(self, at: ScriptedBroker) -> None:
        await self.cluster.until(lambda: len(at.watches) == 1)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    cluster = ScriptedCluster()
    cluster.pushes = True
    await cluster.broker()
    topic = cluster.create("clicks")
    await cluster.broker()
    yield World(cluster, topic)
    await cluster.stop()


@pytest.fixture
async def client(world: World) -> AsyncIterator[Client]:
    async with connect(f"{world.b.address},{world.a.address}", timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def no_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wait before the next attempt does not end unless something wakes it."""
    monkeypatch.setattr(ExponentialBackoff, "next_s", lambda *_: WITHOUT_LIMIT_S)
    original = ExponentialBackoff.next_s
    monkeypatch.setattr(
        ExponentialBackoff, "next_s", lambda self, *, at_least_s=0.0, at_once=False: 0.0 if at_once else original(self)
    )


async def test_a_producer_goes_to_the_next_owner_as_soon_as_that_is_pushed(
    world: World, client: Client, no_retries: None
) -> None:
    async with client.producer("clicks") as producer:
        await producer.send(b"0")
        await world.watched(world.b)
        await world.a.stop()
        receipt = producer.send_nowait(b"1")
        # No broker answers at the owner's address, and the layout still has it.
        opens = world.cluster.opens
        world.cluster.move(world.shard, world.b)
        world.cluster.push(world.topic)
        await receipt
        assert world.cluster.opens == opens + 1
    assert world.shard.payloads() == [b"0", b"1"]


@pytest.mark.parametrize("meanwhile", ["asks for the owner", "connects to it"])
async def test_an_owner_that_is_pushed_while_the_client_connects_to_the_former_one_is_followed(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    """The former one hangs: it answers neither the opening nor with a redirect."""
    async with client.producer("clicks") as producer:
        await producer.send(b"0")
        parts: Any = client._parts
        cluster = parts.producing
        where, call = (cluster.layouts, "refresh") if meanwhile == "asks for the owner" else (cluster.streams, "at")
        original = getattr(where, call)

        async def then_the_owner_changes(*arguments: Any) -> Any:
            found = await original(*arguments)
            if world.shard.owner is world.a:
                world.cluster.move(world.shard, world.b)
                cluster.layouts._notify(world.topic.name, client_layouts.Layout.of(world.topic.layout()))
            return found

        monkeypatch.setattr(where, call, then_the_owner_changes)
        monkeypatch.setattr(cluster.layouts, "pushed", lambda _topic: None)  # Otherwise the client need not ask.
        monkeypatch.setattr(world.a, "_open_producer", lambda *_: None)
        world.a.cut()
        async with asyncio.timeout(TIMEOUT_S / 2):
            await producer.send(b"1")
    assert world.shard.payloads() == [b"0", b"1"]


async def test_a_producer_follows_the_pushed_successors_of_a_silent_owner(world: World, client: Client) -> None:
    """It may be the owner that was lost, and the others report its successor step by step."""
    topic = world.cluster.create("views", shards=2)
    for shard in topic.shards.values():
        world.cluster.move(shard, world.a)
    fates = {world.a: Fate.DROP, world.b: Fate.STORE}
    keys = [str(number) for number in range(20)]
    async with client.producer("views") as producer:
        await producer.send_many([b"0"] * 20, keys)
        await world.watched(world.b)
        world.cluster.on_batch = lambda shard, header: fates[shard.owner]
        world.a.answering.clear()
        sending = asyncio.create_task(producer.send_many([b"1"] * 20, keys))
        for number, shard in enumerate(topic.shards.values()):
            world.cluster.move(shard, world.b)
            world.cluster.push(topic)
            await world.cluster.until(lambda shard=shard: b"1" in shard.payloads())  # type: ignore[misc]
            assert number or not sending.done()
        await sending
        assert len(world.b.watches) == 1
        world.a.answering.set()


async def test_an_open_producer_leaves_an_owner_that_is_silent_for_the_one_that_is_pushed(
    world: World, client: Client
) -> None:
    fates = {world.a: Fate.DROP, world.b: Fate.STORE}
    async with client.producer("clicks") as producer:
        await producer.send(b"0")
        await world.watched(world.b)
        world.cluster.on_batch = lambda shard, header: fates[shard.owner]
        receipt = producer.send_nowait(b"1")
        await world.cluster.until(lambda: len(world.cluster.headers) == 2)
        world.cluster.move(world.shard, world.b)
        world.cluster.push(world.topic)
        await receipt
    assert world.shard.payloads() == [b"0", b"1"]


async def test_a_client_of_a_silent_owner_asks_other_brokers_although_nothing_is_pushed(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As if the broker that hangs is also the one that is watched."""
    monkeypatch.setattr(client_links, "SILENCE_S", 0.05)
    fates = {world.a: Fate.DROP, world.b: Fate.STORE}
    async with client.producer("clicks") as producer:
        await producer.send(b"0")
        world.cluster.on_batch = lambda shard, header: fates[shard.owner]
        receipt = producer.send_nowait(b"1")
        await world.cluster.until(lambda: len(world.cluster.headers) == 2)
        world.cluster.move(world.shard, world.b)
        await receipt
    assert world.shard.payloads() == [b"0", b"1"]


async def test_a_layout_that_is_replaced_at_once_moves_no_producer(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker that pushes may be behind: the producer came where it is by a newer redirect."""
    async with (
        client.producer("clicks") as producer,
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer,
    ):
        await producer.send(b"0")
        assert (await consumer.receive()).payload == b"0"
        await world.watched(world.b)
        opens = world.cluster.opens, len(world.cluster.consumer_opens)
        for owner in (world.b, world.a):
            world.cluster.move(world.shard, owner)
            world.cluster.push(world.topic)
        await asyncio.sleep(2 * _grace_s())
        await producer.send(b"1")
        assert (await consumer.receive()).payload == b"1"
        assert (world.cluster.opens, len(world.cluster.consumer_opens)) == opens


@pytest.fixture
async def consuming(world: World, client: Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    """An idle consumer is open at the first broker, and asks it often. From now on `resolves` counts its questions."""
    monkeypatch.setattr(client_links, "HINT_GRACE_S", ASKS_EVERY_S)
    monkeypatch.setattr(client_links, "CONFIRM_EVERY_S", ASKS_EVERY_S)
    monkeypatch.setattr(client_links, "SILENCE_S", TIMEOUT_S)
    monkeypatch.setattr(client_layouts, "CONFIRM_S", TIMEOUT_S)
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST):
        await world.watched(world.b)
        await world.cluster.until(lambda: len(world.cluster.consumer_opens) == 1)
        world.cluster.resolves = 0
        world.cluster.on_resolve = lambda topic: world.cluster.changed.set()
        yield
        world.a.answering.set()


async def _push_another_owner(world: World) -> ScriptedBroker:
    """A third broker. Brokers that are asked still name the first one."""
    third = await world.cluster.broker()
    world.cluster.move(world.shard, third)
    world.cluster.push(world.topic)
    world.cluster.move(world.shard, world.a)
    return third


@pytest.mark.usefixtures("consuming")
async def test_a_consumer_stays_at_a_broker_that_confirms_that_it_is_the_owner(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch of the broker that pushes is seconds behind. Another consumer would get what this one's user has."""
    monkeypatch.setattr(client_links, "CONFIRMATIONS_MAX", 3)
    await _push_another_owner(world)
    await world.cluster.until(lambda: world.cluster.resolves >= 3)
    await asyncio.sleep(20 * ASKS_EVERY_S)
    assert (world.cluster.resolves, len(world.cluster.consumer_opens)) == (3, 1)


@pytest.mark.usefixtures("consuming")
@pytest.mark.parametrize("later", ["names the other", "refuses", "hangs"])
async def test_a_consumer_leaves_a_broker_that_no_longer_confirms_it(
    world: World, monkeypatch: pytest.MonkeyPatch, later: str
) -> None:
    """An owner that was replaced takes some time to find out, and an idle consumer has nothing pending there."""
    monkeypatch.setattr(client_links, "CONFIRMATIONS_MAX", 10_000)
    third = await _push_another_owner(world)
    await world.cluster.until(lambda: world.cluster.resolves >= 2)
    assert len(world.cluster.consumer_opens) == 1
    world.cluster.move(world.shard, third)
    if later == "refuses":
        world.cluster.on_resolve = lambda topic: error("UNAVAILABLE")
    elif later == "hangs":
        monkeypatch.setattr(client_layouts, "CONFIRM_S", 0.05)
        world.a.answering.clear()
    await world.cluster.until(lambda: len(world.cluster.consumer_opens) > 1)


async def test_after_a_redirect_an_older_layout_is_not_followed(
    world: World, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A queue consumer that left its owner for an outdated layout would give messages to others that its user has."""
    monkeypatch.setattr(client_links, "HINT_GRACE_S", 0.5)
    notified = asyncio.Event()
    async with client.queue_consumer("clicks", subscription="q", start=EARLIEST):
        await world.watched(world.b)
        await world.cluster.until(lambda: len(world.cluster.consumer_opens) == 1)
        parts: Any = client._parts
        parts.consuming.layouts.listen(world.topic.name, lambda layout: notified.set())
        world.cluster.move(world.shard, world.b)
        world.cluster.push(world.topic)
        await asyncio.wait_for(notified.wait(), TIMEOUT_S)
        for opens, owner in ((2, world.b), (3, world.a)):
            world.cluster.move(world.shard, owner)
            (session,) = world.shard.subscriptions["q"].sessions
            session.stream.broker._detach(session)
            moved = broker_pb2.ConsumerError(handle=session.handle, error=error("NOT_OWNER", owner=owner.address))
            session.stream.send(broker_pb2.ConsumeResponse(errors=[moved]))
            await world.cluster.until(lambda opens=opens: len(world.cluster.consumer_opens) == opens)  # type: ignore[misc]
        await asyncio.sleep(1.5 * _grace_s())
        assert len(world.cluster.consumer_opens) == 3


async def test_a_broker_that_is_silent_does_not_keep_the_others_from_being_asked(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "SILENCE_S_MAX", 0.01)
    world.b.answering.clear()
    async with connect(f"{world.b.address},{world.a.address}", timeout=TIMEOUT_S) as client:
        async with asyncio.timeout(bootstrap.ATTEMPT_S_MAX / 2), client.producer("clicks") as producer:
            await producer.send(b"0")
        # The one that answered is asked first from now on.
        parts: Any = client._parts
        assert parts.brokers.preferred == world.a.address
    world.b.answering.set()


async def test_a_silent_broker_does_not_keep_others_from_being_asked_what_there_is(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "SILENCE_S_MAX", 0.01)
    world.b.answering.clear()
    async with connect(f"{world.b.address},{world.a.address}", timeout=TIMEOUT_S) as client:
        async with asyncio.timeout(TIMEOUT_S / 2):
            assert await client.admin.topics.list() == ["public/default/clicks"]
    world.b.answering.set()


def _grace_s() -> float:
    from magnetar.client._transport.reconnect import HINT_GRACE_S

    return HINT_GRACE_S


async def test_a_listener_ends_without_a_look_at_the_others() -> None:
    """A program may close a thousand producers at hundreds of shards."""

    class Listener:
        def __call__(self, layout: client_layouts.Layout) -> None:
            pass

        def __eq__(self, other: object) -> bool:
            raise AssertionError

        __hash__ = None  # type: ignore[assignment]

    no_rpc: Any = None
    layouts = client_layouts.Layouts(Brokers(no_rpc, ("broker",), 60))
    layouts._can_watch = False
    ends = [layouts.listen("clicks", Listener()) for _ in range(3)]
    for end in reversed(ends):
        assert layouts._listeners
        end()
    assert not layouts._listeners
