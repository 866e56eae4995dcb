"""Requests that are sent in batches have the results that they would have on their own."""

import asyncio
import random
from collections import Counter

import grpc
import pytest

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends import etcd as etcd_module
from magnetar.metadata.backends.batching import IndependentTxns, Txn
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import Connection, Times
from magnetar.metadata.store import Delete, DeletePrefix, LeaseExpired, MetadataUnavailable, Put, absent, exists
from magnetar.runtime.batcher import UNBATCHED_MAX, Batcher, BatchRejected
from testing.memory_store import MemoryStore

# --- the rules ---


def random_txn(draw):
    keys = [first + second for first in "abcd" for second in "xyz"]
    changes = draw.choice([Put, Put, Delete, DeletePrefix])
    key = draw.choice(keys)
    operation = {Put: Put(key, draw.randbytes(4)), Delete: Delete(key), DeletePrefix: DeletePrefix(key[0])}[changes]
    return Txn([draw.choice([absent, exists])(draw.choice(keys))], [operation])


async def outcome(txns, order):
    async with MemoryStore() as store:
        await store.txn([], [Put(key, b"") for key in ("ax", "ay", "bx", "cz", "dx", "dz")])
        succeeded = {number: (await store.txn(*txns[number])).succeeded for number in order}
        return succeeded, {item.key: item.value for item in (await store.range("")).items}


async def test_the_order_of_admitted_transactions_does_not_matter():
    draw, sizes = random.Random(1), []
    for _ in range(200):
        admission = IndependentTxns()
        txns = [txn for txn in (random_txn(draw) for _ in range(8)) if admission.admit(txn)]
        order = range(len(txns))
        assert await outcome(txns, order) == await outcome(txns, reversed(order))
        sizes.append(len(txns))
    assert max(sizes) >= 6


def batcher_with(send_all, alone):
    async def send_one(txn):
        alone.append(txn)
        await asyncio.sleep(0)
        return "alone"

    return Batcher(send_one, send_all, IndependentTxns)


def puts(count):
    return [Txn([], [Put(f"k{number}", b"")]) for number in range(count)]


@pytest.mark.parametrize(("error", "sent_alone"), [(MetadataUnavailable, UNBATCHED_MAX), (BatchRejected, 10)])
async def test_transactions_are_sent_again_only_if_their_batch_was_certainly_not_applied(error, sent_alone):
    async def fail(txns):
        raise error

    alone = []
    results = await asyncio.gather(*map(batcher_with(fail, alone).ask, puts(10)), return_exceptions=True)
    assert len(alone) == results.count("alone") == sent_alone
    assert all(isinstance(result, MetadataUnavailable) for result in results[sent_alone:])


async def test_cancelled_callers_do_not_affect_the_others_of_their_batch():
    async def send_all(txns):
        calls.pop().cancel()
        return [txn.operations[0].key for txn in txns]

    batcher = batcher_with(send_all, [])
    calls = [asyncio.create_task(batcher.ask(txn)) for txn in puts(8)]
    await asyncio.sleep(0)
    calls.pop(UNBATCHED_MAX).cancel()
    await asyncio.wait(calls)
    assert [call.result() for call in calls[UNBATCHED_MAX:]] == ["k4", "k5", "k6"]


async def test_sequential_requests_after_a_batch_wait_for_others_only_once(monkeypatch):
    async def send_all(txns):
        return ["batched"] * len(txns)

    monkeypatch.setattr("magnetar.runtime.batcher.BUSY_S", 60.0)
    alone, sent_at_once = [], []
    batcher = batcher_with(send_all, alone)
    await asyncio.gather(*map(batcher.ask, puts(8)))
    assert await asyncio.gather(*map(batcher.ask, puts(2))) == ["batched"] * 2
    for txn in puts(3):
        alone.clear()
        call = asyncio.create_task(batcher.ask(txn))
        await asyncio.sleep(0)
        sent_at_once.append(bool(alone))
        assert await call == "alone"
    assert sent_at_once == [False, True, True]


# --- with etcd and with `magnetar metadata` ---


@pytest.fixture
async def served(served_engine, request, tmp_path, clock):
    async with await served_engine.open(request, tmp_path, clock) as store:
        store._channel.times = Times(attempt_s=30.0, call_s=30.0)  # A retry would count as another call.
        yield store


@pytest.fixture
def calls(monkeypatch):
    """The numbers of calls by service, and the highest number of reads and transactions in flight."""
    counted, ask = Counter(), Connection.ask

    async def count(connection, method, *arguments):
        service = method.path.split("/")[1].removeprefix("etcdserverpb.")
        counted[service] += 1
        counted["in flight"] += service == "KV"
        counted["most"] = max(counted["most"], counted["in flight"])
        try:
            return await ask(connection, method, *arguments)
        finally:
            counted["in flight"] -= service == "KV"

    monkeypatch.setattr(Connection, "ask", count)
    return counted


@pytest.mark.process
async def test_each_transaction_of_a_batch_succeeds_or_fails_on_its_own(served, calls):
    await served.txn([], [Put(f"k{number:03}/0", b"old") for number in range(0, 200, 7)])
    calls.clear()
    prefixes = [f"k{number:03}/" for number in range(200)]
    txns = [([absent(f"{one}0")], [Delete("none"), *(Put(f"{one}{n}", b"new") for n in range(5))]) for one in prefixes]
    results = await asyncio.gather(*(served.txn(*txn) for txn in txns))
    assert [result.succeeded for result in results] == [number % 7 != 0 for number in range(200)]
    found = await asyncio.gather(*map(served.range, prefixes))
    single = await asyncio.gather(*(served.get(f"{one}1") for one in prefixes))
    assert calls["KV"] <= 3 * (UNBATCHED_MAX + 4)
    for result, read, item in zip(results, found, single, strict=True):
        assert read.revision >= result.revision
        if result.succeeded:
            assert [(one.value, one.mod_revision) for one in read.items] == [(b"new", result.revision)] * 5
            assert item == read.items[1]
        else:
            assert ([one.value for one in read.items], item) == ([b"old"], None)


@pytest.mark.process
async def test_of_two_transactions_that_exclude_each_other_exactly_one_succeeds(served):
    keys = random.Random(1).sample(range(120), 120)
    results = await asyncio.gather(*(served.txn([absent(f"k{key ^ 1}")], [Put(f"k{key}", b"")]) for key in keys))
    winners = [key for key, result in zip(keys, results, strict=True) if result.succeeded]
    assert sorted(key // 2 for key in winners) == list(range(60))
    assert {item.key for item in (await served.range("k")).items} == {f"k{key}" for key in winners}


@pytest.mark.process
async def test_large_transactions_and_reads_stay_within_the_limits_of_the_store(served):
    sizes = [1, 100, 2, 49, 49, 98, 3] * 4
    txns = [[Put(f"t{number}/{n}", b"") for n in range(size)] for number, size in enumerate(sizes)]
    assert all(result.succeeded for result in await asyncio.gather(*(served.txn([], txn) for txn in txns)))
    found = await asyncio.gather(*(served.range(f"t{number}/") for number in range(len(sizes))))
    assert [len(read.items) for read in found] == sizes
    await served.txn([], [Put("large", bytes(1 << 20))])
    assert {len(item.value) for item in await asyncio.gather(*(served.get("large") for _ in range(24)))} == {1 << 20}


@pytest.mark.process
async def test_calls_are_limited_but_a_session_does_not_wait_for_them(served, calls, monkeypatch):
    ask, waiting, go_on = Connection.ask, asyncio.Event(), asyncio.Event()

    async def hold_listings(connection, method, request, timeout_s):
        if isinstance(request, pb.RangeRequest) and request.limit > 1:
            waiting.set()
            await go_on.wait()
        return await ask(connection, method, request, timeout_s)

    monkeypatch.setattr(Connection, "ask", hold_listings)
    monkeypatch.setattr(
        etcd_module, "PAGE_KEYS_FIRST", 0
    )  # As for the later pages of a listing, which are not batched.
    listings = asyncio.gather(*(served.range("k") for _ in range(300)))
    await waiting.wait()
    lease = await served.grant_lease(5)
    assert (await served.txn([], [Put("session", b"", lease.lease_id)])).succeeded
    with pytest.raises(LeaseExpired):
        await served.txn([], [Put("other", b"", lease.lease_id ^ 1 << 40)])
    go_on.set()
    assert len(await listings) == 300
    assert calls["most"] == etcd_module.CALLS_MAX


async def test_a_batch_whose_response_has_too_few_results_has_an_unknown_outcome(fake_etcd):
    response = pb.TxnResponse(header=fake_etcd.header(), succeeded=True, responses=[pb.ResponseOp(put={})])
    fake_etcd.responses["KV/Txn"] = lambda request: response.SerializeToString()
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        results = await asyncio.gather(*(store.txn(*txn) for txn in puts(10)), return_exceptions=True)
    assert all(isinstance(result, MetadataUnavailable) for result in results[UNBATCHED_MAX:])
    assert fake_etcd.asked.count("KV/Txn") == UNBATCHED_MAX + 1


async def test_a_refused_stream_is_retried_on_the_same_connection(fake_etcd, monkeypatch):
    text = "Stream removed (RST_STREAM (Received RST_STREAM with error code 7))"
    monkeypatch.setitem(fake_etcd.REFUSALS, b"refused", (grpc.StatusCode.UNAVAILABLE, text))
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        connection = await store._channel.connected(None)
        responses = [fake_etcd.responses["KV/Range"](b""), b"refused", b"refused"]
        fake_etcd.responses |= {"KV/Range": lambda request: responses.pop(), "KV/Txn": lambda request: b"refused"}
        assert await store.get("k") is None
        with pytest.raises(MetadataUnavailable):
            await store.txn([], [Put("k", b"")])
        assert fake_etcd.asked.count("KV/Txn") == 1
        assert not connection.disconnected.is_set()
