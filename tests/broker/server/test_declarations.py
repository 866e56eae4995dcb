"""What the declarations of a broker's RPC methods say about their types and about the audit log."""

import json
import typing

import pytest
from archive.archived_cluster import ArchivedCluster, flip
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

from magnetar.broker import broker as broker_module
from magnetar.broker.tier import jobs
from magnetar.client import Schema, connect
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, handlers_of, rpc, services_of
from magnetar.v1 import broker_pb2
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import Cluster


@pytest.fixture
async def declared(tmp_path, monkeypatch):
    """The descriptor, declaration and handler of each method."""
    found = {}

    def recording(descriptors, components, guard):
        methods = {method.name: method for service in descriptors for method in service.methods}
        found.update({one.name: (methods[one.name], one, handler) for one, handler in handlers_of(components)})
        return services_of(descriptors, components, guard)

    monkeypatch.setattr(broker_module, "services_of", recording)
    async with Cluster(tmp_path) as cluster:
        await cluster.start_broker()
    assert len(found) > 100
    return found


async def test_handlers_have_the_types_of_their_methods(declared):
    for method, _, handler in declared.values():
        request, *_, response = typing.get_type_hints(handler).values()
        assert method.client_streaming or request is GetMessageClass(method.input_type), method.name
        assert method.server_streaming or response in (GetMessageClass(method.output_type), bytes), method.name


async def test_who_only_looks_is_not_in_the_log(declared):
    """Consumers read schemas all the time: what administrators change would be lost among these lines."""
    for name, named, change in [
        ("ReadSchemas", {"schema_ids": [1]}, None),
        ("LocateMessage", {"shard_id": "7", "offset": "12"}, None),
        ("SearchSubscriptions", {"contains": "x"}, None),
        ("RecoverLedger", {"ledger_id": "17"}, {"accept_loss": True}),
        ("ConfigureSubject", {"subject": "orders-value"}, {"compatibility": "COMPATIBILITY_FULL"}),
        ("ConfigurePolicy", {"topic": "a/b/c"}, {"unset": ["ttl"]}),
        ("ConfigureLimits", {"namespace": "a/b", "limits": {}}, {"unset": ["topics"]}),
        ("ConfigureRepair", {}, {"enabled": False}),
    ]:
        method, declaration, _ = declared[name]
        request = ParseDict(named, GetMessageClass(method.input_type)())
        assert not declaration.asks_for_change(request), name
        assert change is None or declaration.asks_for_change(ParseDict(change, request)), name


def test_a_server_does_not_start_unless_each_method_is_declared_once():
    class Component:
        @rpc("Resolve", needs=Rule.TOPIC, changes=Changes.NOTHING)
        async def resolve(self, request, context): ...

    service = broker_pb2.DESCRIPTOR.services_by_name["BrokerService"]
    for descriptors, count, problem in (([service], 1, "no component"), ([service], 2, "twice"), ([], 1, "no service")):
        with pytest.raises(AssertionError, match=problem):
            services_of(descriptors, [Component()] * count, lambda _, handler: handler)


def logged(file):
    return [json.loads(line)["method"] for line in file.read_text().splitlines()]


async def test_only_the_first_claim_and_a_new_schema_version_are_audited(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
        broker = await cluster.start_broker(audit_file=str(tmp_path / "audit.log"))
        async with connect(broker.address) as client:
            for _ in range(2):
                schema = Schema.avro('{"type": "record", "name": "A", "fields": []}')
                async with client.producer("journal", access="exclusive", schema=schema):
                    pass
            await client.admin.topics.policy("journal")
            await client.admin.topics.delete("journal", dry_run=True)
    assert sorted(logged(tmp_path / "audit.log")) == ["ClaimTopic", "RegisterSchema"]


@pytest.mark.slow
async def test_a_polled_job_that_gives_up_messages_is_audited_once(tmp_path, monkeypatch):
    monkeypatch.setattr(jobs, "POLL_S", 0.001)
    async with ArchivedCluster(tmp_path) as cluster:
        await cluster.create()
        await cluster.publish(4)
        audit = cluster.broker.access._audit
        audit.has_file, audit._file = True, tmp_path / "audit.log"
        await cluster.admin.tier.offload("orders", wait=True)
        assert logged(audit._file) == ["OffloadTopic"]
        await cluster.evict()
        audit._file.unlink()
        flip(cluster.objects()[0], -1)
        await cluster.admin.tier.verify("orders")
        await cluster.admin.tier.verify("orders", accept_loss=True, dry_run=True)
        assert (await cluster.admin.tier.verify("orders", accept_loss=True)).lost_messages
        assert logged(audit._file) == ["VerifyArchive"]
