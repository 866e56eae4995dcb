"""Requests that arrive in bounded memory, whatever clients send."""

import asyncio

import pytest

from magnetar.kafka.network import request_queue as request_queue_module
from magnetar.kafka.network.request_memory import RequestMemory
from magnetar.kafka.network.request_queue import SMALL_BYTES, WAITING_MAX, RequestQueue
from testing.broker_world import eventually

LARGE = 4 * SMALL_BYTES


class Transport:
    """Counts as a connection whose client sends on whenever it is read."""

    def __init__(self) -> None:
        self.reading = True
        self.is_cut = False
        self.resumed = asyncio.Event()

    def pause_reading(self) -> None:
        assert self.reading
        self.reading = False

    def resume_reading(self) -> None:
        assert not self.reading
        self.reading = True
        self.resumed.set()

    def is_closing(self) -> bool:
        return self.is_cut


def frame(size_bytes: int) -> bytes:
    return size_bytes.to_bytes(4, "big") + bytes(size_bytes)


def new_request_queue(memory: RequestMemory, host: str = "", *, is_slow: bool = True) -> tuple[RequestQueue, Transport]:
    transport = Transport()

    def cut(_why: str) -> None:
        transport.is_cut = True
        request_queue.close()

    request_queue = RequestQueue(transport, memory, cut, host, lambda: is_slow)  # type: ignore[arg-type]
    return request_queue, transport


async def test_huge_requests_take_turns_and_leave_the_budget_to_others() -> None:
    memory, huge = RequestMemory(LARGE), frame(33 << 20)
    (first, _), (gone, _), (last, sender) = (new_request_queue(memory) for _ in range(3))
    for queue in (first, gone, last):
        queue.received(huge[:100])
    first.received(huge[100:])
    gone.close()
    assert (memory.prompt.used_bytes, sender.reading) == (0, False)
    first.handled(first.next())
    assert sender.reading
    last.close()
    assert not memory.turns.granted


async def test_a_large_request_waits_until_another_one_is_handled() -> None:
    memory = RequestMemory(LARGE)
    (first, _), (second, sender) = new_request_queue(memory), new_request_queue(memory)
    first.received(frame(LARGE))
    second.received(frame(LARGE)[:100])
    assert (memory.prompt.used_bytes, sender.reading) == (LARGE, False)
    first.handled(first.next())
    await sender.resumed.wait()
    second.received(frame(LARGE)[100:])
    assert memory.prompt.used_bytes == LARGE
    second.handled(second.next())
    assert memory.prompt.used_bytes == 0


async def test_small_requests_go_on_without_memory() -> None:
    memory = RequestMemory(1)
    new_request_queue(memory)[0].received(frame(LARGE))
    request_queue, sender = new_request_queue(memory)
    request_queue.received(frame(1_000) * 3)
    assert (len(request_queue.waiting), sender.reading) == (3, True)


async def test_a_client_that_leaves_returns_what_it_took() -> None:
    memory = RequestMemory(10 * LARGE)
    request_queue, _ = new_request_queue(memory)
    request_queue.received(frame(LARGE) + frame(LARGE)[:LARGE])
    assert memory.prompt.used_bytes == LARGE
    request_queue.received(frame(2 * LARGE)[:1])
    request_queue.close()
    assert memory.prompt.used_bytes == 0


async def test_a_connection_is_not_read_while_many_requests_wait() -> None:
    request_queue, sender = new_request_queue(RequestMemory(1 << 20))
    request_queue.received(frame(10) * (WAITING_MAX + 1))
    assert not sender.reading
    request_queue.handled(request_queue.next())
    assert sender.reading


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every request is slow that does not arrive at once."""
    monkeypatch.setattr(request_queue_module, "PROMPT_S", 0.0)


async def test_a_client_that_sends_slowly_leaves_the_room_to_others(hasty: None) -> None:
    memory = RequestMemory(LARGE // 2)
    (slow, slow_sender), (other, sender) = new_request_queue(memory), new_request_queue(memory)
    slow.received(frame(LARGE)[:100])
    other.received(frame(LARGE)[:100])
    assert not sender.reading
    async with asyncio.timeout(10):
        await sender.resumed.wait()
    assert (memory.slow_bytes, slow_sender.reading) == (100, True)
    slow.received(frame(LARGE)[100:])
    assert (memory.slow_bytes, len(slow.waiting)) == (0, 1)
    slow.handled(slow.next())
    other.close()
    assert memory.prompt.used_bytes == memory.slow_bytes == 0


async def test_slow_requests_have_bounded_memory_and_the_largest_one_ends_first(hasty: None) -> None:
    memory = RequestMemory(10 * LARGE, slow_bytes_max=LARGE)
    clients = [new_request_queue(memory) for _ in range(3)]
    for client, _ in clients:
        client.received(frame(LARGE)[:100])
    await eventually(lambda: memory.slow_bytes == 300)
    (first, _), (second, _), (third, _) = clients
    first.received(bytes(LARGE // 4))
    second.received(bytes(LARGE // 2))
    assert not any(sender.is_cut for _, sender in clients)
    third.received(bytes(LARGE // 4))
    assert [sender.is_cut for _, sender in clients] == [False, True, False]
    assert memory.slow_bytes == 200 + LARGE // 2


async def test_requests_that_wait_for_a_slow_client_leave_the_room_to_others(hasty: None) -> None:
    """It does not read its answers, or waits for a rebalance."""
    memory = RequestMemory(2 * LARGE)
    (slow, _), (publishing, _) = new_request_queue(memory), new_request_queue(memory, is_slow=False)
    slow.received(frame(LARGE) * 2)
    publishing.received(frame(LARGE))
    await eventually(lambda: memory.slow_bytes == 2 * LARGE)
    assert memory.prompt.used_bytes == LARGE
    slow.received(frame(LARGE))
    assert (memory.slow_bytes, memory.prompt.used_bytes) == (3 * LARGE, LARGE)
    for request_queue in (slow, slow, slow, publishing):
        request_queue.handled(request_queue.next())
    assert memory.prompt.used_bytes == memory.slow_bytes == 0


async def test_the_host_that_keeps_the_most_is_cut_off_and_not_one_with_a_larger_request(hasty: None) -> None:
    memory = RequestMemory(100 * LARGE, slow_bytes_max=5 * LARGE)
    greedy = [new_request_queue(memory, "greedy") for _ in range(4)]
    other, sender = new_request_queue(memory, "other")
    for request_queue, _ in greedy:
        request_queue.received(frame(LARGE))
    await eventually(lambda: memory.slow_bytes == 4 * LARGE)
    other.received(frame(2 * LARGE))
    await eventually(lambda: any(one.is_cut for _, one in greedy))
    assert ([one.is_cut for _, one in greedy].count(True), sender.is_cut) == (1, False)
    assert memory.slow_bytes == 5 * LARGE


async def test_a_client_that_alone_keeps_too_much_is_cut_off(hasty: None) -> None:
    memory = RequestMemory(100 * LARGE, slow_bytes_max=LARGE)
    request_queue, sender = new_request_queue(memory)
    request_queue.received(frame(LARGE) * 2 + frame(LARGE)[:LARGE])
    begun = request_queue.next()
    await eventually(lambda: sender.is_cut)
    request_queue.handled(begun)
    assert (memory.prompt.used_bytes, memory.slow_bytes, len(request_queue.waiting)) == (0, 0, 0)


async def test_a_host_that_announces_large_requests_does_not_hold_up_another_host() -> None:
    memory = RequestMemory(8 * LARGE)
    greedy = [new_request_queue(memory, "greedy") for _ in range(10)]
    for request_queue, _ in greedy:
        request_queue.received(frame(5 * LARGE)[:100])
    other, sender = new_request_queue(memory, "other")
    other.received(frame(LARGE)[:100])
    assert ([one.reading for _, one in greedy].count(True), sender.reading) == (1, True)
    for number in range(100):
        greedy.append(new_request_queue(memory, f"host{number}"))
        greedy[-1][0].received(frame(LARGE)[:100])
    assert memory.prompt.used_bytes <= 17 * LARGE
    for request_queue, _ in [*greedy, (other, sender)]:
        request_queue.close()
    assert memory.prompt.used_bytes == 0


@pytest.mark.parametrize("size_bytes", [2, 100])
async def test_a_client_that_does_not_finish_its_request_is_disconnected(monkeypatch, size_bytes) -> None:
    monkeypatch.setattr(request_queue_module, "UNFINISHED_S", 0.0)
    (idle, idle_sender), (paused, paused_sender), (stuck, sender) = (
        new_request_queue(RequestMemory()) for _ in range(3)
    )
    idle.received(frame(10))
    paused.pause()
    for request_queue in (paused, stuck):
        request_queue.received(frame(1_000)[:size_bytes])
    await eventually(lambda: sender.is_cut)
    assert (idle_sender.is_cut, paused_sender.is_cut) == (False, False)
    paused.resume()
    await eventually(lambda: paused_sender.is_cut)


async def test_a_large_request_has_no_deadline_while_it_makes_progress() -> None:
    request_queue, sender = new_request_queue(RequestMemory())
    request_queue.received(frame(LARGE)[:100])
    request_queue.received(bytes(SMALL_BYTES))
    request_queue._check_deadline(100)
    assert not sender.is_cut
    request_queue.received(b"x")
    request_queue._check_deadline(100 + SMALL_BYTES)
    assert sender.is_cut
