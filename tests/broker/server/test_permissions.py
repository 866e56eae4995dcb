"""Every method of every server, called by every kind of caller: exactly those get in that should."""

import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.message_factory import GetMessageClass
from prometheus_client import CollectorRegistry

from magnetar.auth.grants import ALL_TOPICS, allowing, denial_message
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.bookie.service import BookieService
from magnetar.metadata.model.access_records import Action, GrantRecord
from magnetar.metadata.server.server import MetadataServer
from magnetar.node.authorization import Authorizer, Caller, PortKind, Resource, Rule, enforce
from magnetar.node.rpc import Service
from magnetar.node.server import serve
from magnetar.rpc.channel import error_of
from magnetar.v1 import common_pb2
from testing.broker_world import Cluster
from testing.memory_copy_store import MemoryCopyStore

NONE, PRODUCE, CONSUME, ADMIN, VIEW, OPERATE = "anonymous", "produce", "consume", "admin", "view", "operate"
OPERATOR, BROKER, BOOKIE, METADATA = "operator:ann", "broker", "bookie", "metadata"
REPLICATE = "replicate"
CLIENTS = (NONE, PRODUCE, CONSUME, ADMIN, VIEW, OPERATE, REPLICATE)
"""By what they are granted on all topics."""
CERTIFICATES = (OPERATOR, BROKER, BOOKIE, METADATA)

WHO_MAY: dict[frozenset[str], str] = {
    frozenset({PRODUCE, CONSUME, ADMIN, OPERATOR, BROKER}): """
        Resolve ResolveTopics FollowLayouts WatchTopics InitTransaction EndTransaction
        """,
    frozenset({PRODUCE, CONSUME, ADMIN, VIEW, OPERATE, OPERATOR}): """
        DescribeTopic ListTopics ListSubscriptions SearchSubscriptions ClusterLevel
        ReadSchemas ListSubjects DescribeSubject ConfigureSubject DescribeGeo DescribeUndo
        """,
    frozenset({PRODUCE, ADMIN, OPERATOR, BROKER}): "RegisterProducer ClaimTopic Produce RegisterSchema CheckSchema",
    frozenset({CONSUME, ADMIN, OPERATOR}): """
        Consume CreateSubscription DescribeSubscription ExplainSubscription SeekSubscription DeleteSubscription
        PeekSubscription SkipMessages LocateMessage SetFilter ResetGroupOffsets
        PauseSubscription ResumeSubscription LimitSubscription
        """,
    frozenset({ADMIN, OPERATOR}): """
        CreateTopic DeleteTopic SplitShard MergeShards ConfigurePolicy AdminService.ListLedgers DeleteSubject
        AddPartitions ShareTopic CompactTopic RestoreTopicAt CancelRestore EraseTopic DescribeErasure
        EnableGeo DisableGeo ConfigureGeo SwitchPrimary FailOver ReseedTopic InspectGeo
        """,
    frozenset({REPLICATE, OPERATOR}): """
        ExchangeMarker ExchangeState CompareSchemas CopySchemas ListSubjectCopies ListDefinitions
        RefreshDefinitions DescribeStandby
        GreetPeer DescribeLink InspectCopy
        ResolveCopy Replicate
        SyncSubscriptions ReportAcks
        """,
    frozenset({ADMIN, OPERATE, OPERATOR}): "ChangeGrant ChangeKafkaAcl ListGrants CheckAccess",
    frozenset({VIEW, OPERATE, OPERATOR}): """
        CheckPorts DescribePolicy
        ClusterHealth DescribeTraffic DescribeUsage DescribeBroker ListBrokers ListBookies ConfigureRepair
        ConfigureBalancing ConfigureUndo
        ListRebalances DescribeRebalance ListRebalanceMoves ConfigureLimits ListLimits ConfigureTier ListTransactions
        ListPeers ListGeo
        """,
    frozenset({*CLIENTS, *CERTIFICATES}): "WhoAmI",
    frozenset({OPERATE, OPERATOR}): """
        DrainBroker UndrainBroker ForgetBroker DrainBookie UndrainBookie SetMaintenance CordonBookies UncordonBookies
        DecommissionBookie PlanRebalance ApplyRebalance RollBackRebalance ChangeRebalance ForgetDisk
        DescribeLedger VerifyLedger RecoverLedger OffloadTopic VerifyArchive RestoreTopic
        ConfigureAccess CreateToken ListTokens RevokeToken ImportSchema AbortTransaction AddPeer RemovePeer
        ConfigureGroupAcls
        """,
    frozenset({OPERATE, OPERATOR, BROKER}): "MoveShard",
    frozenset({BROKER}): """
        DescribeShard SettleSubscription ReceiveShard TakeShard AskHandOff HandOffShards ReportLoads ReportUnattended
        InspectShard ReportPorts ReportGeo MoveGroupCursor DrainGroups CommitGroupOffsets FindPartitionOffsets
        ReportOpenLedgers ReportStorage ReportGroups ReportSettings ReportDemand AddEntries ReadLac
        TrimAncestor ListKeys InheritKeys SupersedeValues RestoreCursor RestoreGroupOffsets
        OffloadShard ReportTier CompactShard DropKeys JoinTransaction SettleTransaction ReportAborted ActOnShard
        DrainShard Heartbeat ProbeBroker ProbeBookies TakeTokens
        """,
    frozenset({BROKER, BOOKIE}): "ReadEntries",
    frozenset({BROKER, BOOKIE, OPERATOR}): """
        BookieService.ListLedgers BookieService.Status Range Put DeleteRange Txn Compact Watch LeaseGrant LeaseRevoke
        LeaseKeepAlive LeaseTimeToLive LeaseLeases MemberList Alarm Maintenance.Status DescribeCopy ReadCopy FreezeCopy
        """,
}


async def authenticate(token: str, caller: Caller) -> Caller:
    port = PortKind.SERVERS if token in CERTIFICATES else PortKind.CLIENTS
    return Caller(token, caller.peer, port)


def granted(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
    """Each client but the anonymous one has one grant, for all topics."""
    held = [GrantRecord(name, ALL_TOPICS, frozenset({Action(name)})) for name in (caller.principal,) if name != NONE]
    return None if allowing(held, rule, resource) else denial_message(caller.principal, rule, resource)


def answering(service: Service) -> Service:
    """The same methods and rules, with handlers that only let in."""

    async def unary(_request: bytes, _context: Any) -> bytes:
        return b""

    async def response(_request: bytes, _stream: Any) -> None: ...

    async def stream(_stream: Any) -> None: ...

    handlers = {
        method.name: stream if method.client_streaming else response if method.server_streaming else unary
        for method in service.descriptor.methods
    }
    return Service(service.descriptor, handlers, service.rules)


@pytest.fixture
async def services(tmp_path: Path) -> AsyncIterator[list[Service]]:
    """Of all roles, as they serve them."""
    async with Cluster(tmp_path / "cluster") as cluster:
        broker = await cluster.start_broker()
        async with await MetadataServer.open(tmp_path / "store", "127.0.0.1:0", CollectorRegistry()) as store:
            bookie = BookieService("bookie0", "test", None, None).service()  # type: ignore[arg-type]
            copy = CopyService("bookie0", MemoryCopyStore()).service()
            yield [bookie, copy, *broker._services(), *store._services()]


def methods(services: list[Service]) -> Iterator[tuple[Any, str]]:
    for service in services:
        for method in service.descriptor.methods:
            names = [name for line in WHO_MAY.values() for name in line.split()]
            known = f"{service.descriptor.name}.{method.name}"
            yield method, known if known in names else method.name


async def is_let_in(channel: grpc.aio.Channel, method: Any, caller: str, **fields: Any) -> bool:
    request = GetMessageClass(method.input_type)(**fields)
    if "topic" in method.input_type.fields_by_name:
        request.topic = "a/b/c"
    elif "namespace" in method.input_type.fields_by_name and method.containing_service.name.startswith("Geo"):
        request.namespace = "a/b"
    path = f"/{method.containing_service.full_name}/{method.name}"
    metadata = (("authorization", f"Bearer {caller}"),)
    if method.client_streaming:
        call = channel.stream_stream(path)(metadata=metadata)
        await call.done_writing()
    else:
        call = channel.unary_stream(path)(request.SerializeToString(), metadata=metadata)
    try:
        return await call.read() in (grpc.aio.EOF, b"")
    except grpc.aio.AioRpcError as error:
        rejection = error_of(error)
    if rejection is None or rejection.reason != common_pb2.ERROR_REASON_NOT_AUTHORIZED:
        pytest.fail(f"{path} answered {rejection}")
    return False


@pytest.mark.slow
async def test_exactly_these_callers_get_in(services: list[Service]) -> None:
    expected = {name: set(callers) for callers, line in WHO_MAY.items() for name in line.split()}
    authorizer = Authorizer("test", authenticate, enforce(granted))
    server = await serve([answering(service) for service in services], "127.0.0.1:0", authorizer=authorizer)
    found: dict[str, set[str]] = {}
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        for method, name in methods(services):
            found[name] = {caller for caller in (*CLIENTS, *CERTIFICATES) if await is_let_in(channel, method, caller)}
    await server.stop(0)
    assert found == expected


def test_calls_that_a_broker_passed_on_come_from_brokers_only() -> None:
    refused = enforce(granted)
    for caller in CERTIFICATES:
        problem = refused(Caller(caller, "", PortKind.SERVERS), Rule.BROKERS, Resource())
        assert (problem is None) == (caller == BROKER)
    assert refused(Caller(ADMIN), Rule.BROKERS, Resource()) is not None


async def test_released_methods_keep_their_rules(services: list[Service]) -> None:
    released = json.loads(Path(__file__).with_name("rules_of_93672703.json").read_text())
    of_brokers = [service for service in services if service.descriptor.name != "BookieService"]
    rules = {name: rule.name for service in of_brokers for name, rule in service.rules.items()}
    assert {name: rules[name] for name in released} == released


async def test_brokers_and_no_others_may_forward_each_call_that_can_be_forwarded(services: list[Service]) -> None:
    """A forwarded call is not audited again, so a client must not be able to pose as one."""
    authorizer = Authorizer("test", authenticate, enforce(granted))
    server = await serve([answering(service) for service in services], "127.0.0.1:0", authorizer=authorizer)
    callers, found = (ADMIN, OPERATE, OPERATOR, BROKER), {}
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        for method, name in methods(services):
            if "passed_on" in method.input_type.fields_by_name:
                found[name] = [caller for caller in callers if await is_let_in(channel, method, caller, passed_on=True)]
    await server.stop(0)
    assert found == {name: [BROKER] for name in ("AbortTransaction", "ListTransactions", *found)}
