"""Servers that are down stay visible after others have taken over their work."""

from types import SimpleNamespace

from magnetar.broker.health.checks import Findings, commands_in
from magnetar.broker.health.down_servers import down_servers
from magnetar.metadata.cluster.last_seen import REMEMBERED_S, LastSeenRecords
from magnetar.metadata.model.codec import encode_loss
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Loss, Owner
from magnetar.metadata.store import Put
from magnetar.node.lifecycle import Stack
from magnetar.roles.last_seen import keep_last_seen
from testing.memory_store import MemoryStore

KEYS = Keyspace("test")
DAY_US = REMEMBERED_S * 1_000_000


async def test_only_a_broker_that_did_not_shut_down_is_reported_and_only_for_a_day():
    async with MemoryStore() as store:
        records = LastSeenRecords(store, KEYS)
        for name in ("running", "stopped", "crashed", "owner"):
            await records.renew(name, f"{name}:7650", 5)
        await store.txn([], [Put(KEYS.broker("running"), b""), Put(KEYS.last_seen("damaged"), b"\xff")])
        await records.shut_down("stopped")
        findings = Findings({}, (), orphans={Owner("owner", 1): {7}})
        down, [notice] = await down_servers(store, KEYS, findings, DAY_US)
        assert [(one.id, one.address) for one in down] == [("crashed", "crashed:7650"), ("owner", "owner:7650")]
        assert commands_in(notice.text) == [["magnetar", "brokers", "forget", "crashed"]]
        assert await down_servers(store, KEYS, findings, DAY_US + 5) == ([], [])
        await records.forget_expired(DAY_US + 5)
        assert [item.key for item in (await store.range(KEYS.last_seen_prefix())).items] == [KEYS.last_seen("running")]


async def test_a_broker_that_shuts_down_between_two_reads_has_not_crashed(monkeypatch):
    async with MemoryStore() as store:
        records, read = LastSeenRecords(store, KEYS), store.range
        await records.renew("b", "", 5)

        async def range_after_a_shutdown(prefix, **options):
            if prefix == KEYS.brokers_prefix():
                await records.shut_down("b")
            return await read(prefix, **options)

        monkeypatch.setattr(store, "range", range_after_a_shutdown)
        assert await records.crashed(6) == []


async def test_a_repaired_bookie_is_a_notice_for_a_day_and_a_drained_one_is_not():
    async with MemoryStore() as store:
        losses = [Put(KEYS.loss(name), encode_loss(Loss(name, 5))) for name in ("drained", "holding", "repaired")]
        await store.txn([], [*losses, Put(KEYS.bookie_drain("drained"), b""), Put(KEYS.index("holding", 1), b"")])
        findings = Findings({}, ())
        findings.lost_bookies["holding"] = 1
        down, [notice] = await down_servers(store, KEYS, findings, DAY_US)
        assert [one.id for one in down] == ["holding", "repaired"]
        assert notice.text.startswith("bookie repaired has been down since 1970-01-01 00:00 UTC, and other bookies")
        down, notices = await down_servers(store, KEYS, findings, DAY_US + 5)
        assert ([one.id for one in down], notices) == (["holding"], [])


async def test_a_broker_keeps_its_record_while_it_runs():
    async with MemoryStore() as store:
        broker, parts = SimpleNamespace(settings=SimpleNamespace(id="b"), address="b:1"), Stack()
        await keep_last_seen(broker, LastSeenRecords(store, KEYS), parts)
        assert len((await store.range(KEYS.root)).items) == 1
        await parts.close()
        assert not (await store.range(KEYS.root)).items
