"""Who may handle a long request next."""

import asyncio

import pytest

from magnetar.kafka.network.fair_semaphore import FairSemaphore


class World:
    """Clients that want turns. `has`: those that have one, in the order in which they got it."""

    def __init__(self, turns_max):
        self.turns = FairSemaphore(turns_max)
        self.has = []
        self._tasks = []

    async def want(self, *clients):
        async def work(client, ends):
            async with self.turns.permit(client):
                self.has.append((client, ends))
                await ends.wait()

        self._tasks += [asyncio.create_task(work(client, asyncio.Event())) for client in clients]
        await self.settle()
        return self._tasks[-1]

    async def end(self, client):
        found = next(one for one in self.has if one[0] == client)
        self.has.remove(found)
        found[1].set()
        await self.settle()

    async def settle(self):
        for _ in range(5):
            await asyncio.sleep(0)

    @property
    def clients(self):
        return "".join(client for client, _ in self.has)

    async def close(self):
        while self.has:
            await self.end(self.has[0][0])
        await asyncio.gather(*self._tasks, return_exceptions=True)
        assert (self.turns._free, self.turns._held, self.turns._waiting) == (4, {}, {})


@pytest.fixture
async def world():
    world = World(4)
    yield world
    await world.close()


async def test_one_client_leaves_turns_for_others(world):
    await world.want(*"aaaaaa")
    assert world.clients == "aa"
    await world.want("b")
    await world.want("c")
    assert world.clients == "aabc"


async def test_clients_that_wait_for_many_turns_get_one_each(world):
    await world.want(*"abcd")
    await world.want(*"aaaabbbbe")
    assert world.clients == "abcd"
    await world.end("a")
    await world.end("b")
    await world.end("c")
    assert world.clients == "dabe"


async def test_a_client_that_leaves_does_not_keep_its_place_or_its_turn(world):
    await world.want(*"abcd")
    gone = await world.want("e")
    await world.want("f")
    gone.cancel()
    await world.settle()
    await world.end("a")
    assert world.clients == "bcdf"


async def test_a_turn_that_a_client_got_as_it_left_goes_to_the_next():
    turns = FairSemaphore(1)

    async def work():
        async with turns.permit("b"):
            pass

    async with turns.permit("a"):
        gone = asyncio.create_task(work())
        await asyncio.sleep(0)
    gone.cancel()
    await asyncio.wait({gone})
    async with asyncio.timeout(10), turns.permit("c"):
        assert gone.cancelled()


async def test_a_client_that_leaves_as_a_turn_ends_is_passed_over():
    turns = FairSemaphore(1)

    async def work(client):
        async with turns.permit(client):
            return client

    async with turns.permit("a"):
        waiting = [asyncio.create_task(work(client)) for client in "bbc"]
        await asyncio.sleep(0)
        waiting[0].cancel()
    async with asyncio.timeout(10):
        assert await asyncio.gather(*waiting[1:]) == ["b", "c"]
    assert (turns._free, turns._held, turns._waiting) == (1, {}, {})
