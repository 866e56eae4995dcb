"""Endpoints that die, hang, send wrong answers or are no etcd: the errors for the caller, and how long they take."""

import asyncio
import gc
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import psutil
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from magnetar.broker.health.etcd_version import unsupported_members
from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import WATCH, Connection, NoResponse, Times
from magnetar.metadata.backends.etcd_endpoints import EndpointChoice
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import (
    Changes,
    KeyValue,
    MetadataError,
    MetadataUnavailable,
    Put,
    RangeResult,
    absent,
    exists,
)
from magnetar.roles.metadata_backup import BackupFailed, back_up

WAIT_S = 30.0
QUICK = Times(attempt_s=0.5, call_s=20.0, ping_s=0.2)
IMPATIENT = Times(attempt_s=0.2, call_s=0.5, ping_s=0.2)

Cluster = Callable[[int], list[Any]]
Proxies = Callable[[str], Awaitable[Any]]


def url_of(*members: Any) -> str:
    return "etcd://" + ",".join(member.url.removeprefix("etcd://") for member in members)


async def wait_value(store: EtcdMetadata, key: str, value: bytes) -> None:
    """Until a read shows it; reads that have no answer prove nothing."""
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                found = await store.get(key)
                if found is not None and found.value == value:
                    return
            except MetadataUnavailable:
                continue


async def put_surely(store: EtcdMetadata, key: str, value: bytes) -> None:
    """As every caller has to: a transaction of unknown outcome is followed by a read."""
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                found = await store.get(key)
                if found is not None and found.value == value:
                    return
                await store.txn([], [Put(key, value)])
            except MetadataUnavailable:
                continue


async def error_of(call: Awaitable[object]) -> str:
    """The error of a call without an answer; empty if it has one."""
    try:
        await call
    except MetadataUnavailable as error:
        return str(error)
    return ""


# Clusters.


async def test_calls_and_watches_continue_when_members_are_killed_and_restarted(etcd_cluster: Cluster) -> None:
    members = etcd_cluster(3)
    async with await EtcdMetadata.open(url_of(*members), times=QUICK) as store:
        first = (await store.txn([], [Put("n", b"0")])).revision
        watch = store.watch("n", from_revision=first)
        for round_, member in enumerate(members, start=1):
            member.kill()
            await put_surely(store, "n", b"%d" % round_)
            member.start()
            assert member.wait_listening()
        values: list[bytes] = []
        async with asyncio.timeout(WAIT_S):
            async for event in watch:
                assert isinstance(event, Changes)
                values += [change.current.value for change in event.changes if change.current]
                if values[-1] == b"3":
                    break
        assert sorted(set(values)) == values == [b"0", b"1", b"2", b"3"]


async def test_an_endpoint_that_accepts_connections_and_hangs_is_replaced(etcd_cluster: Cluster) -> None:
    members = etcd_cluster(3)
    async with await EtcdMetadata.open(url_of(*members), times=QUICK) as store:
        await store.txn([], [Put("n", b"0")])
        members[0].stop()
        await wait_value(store, "n", b"0")
    async with await EtcdMetadata.open(url_of(*members), times=QUICK) as store:
        await wait_value(store, "n", b"0")


async def test_a_member_without_a_majority_is_not_read_from(etcd_cluster: Cluster) -> None:
    members = etcd_cluster(3)
    async with await EtcdMetadata.open(url_of(members[2]), times=IMPATIENT) as store:
        await put_surely(store, "n", b"0")
        members[0].kill()
        members[1].kill()
        async with asyncio.timeout(WAIT_S):
            while "no leader" not in await error_of(store.get("n")):
                continue
        members[0].start()
        await wait_value(store, "n", b"0")


async def test_a_server_that_was_stopped_and_continued_is_unavailable_for_that_time(etcd_cluster: Cluster) -> None:
    (member,) = etcd_cluster(1)
    async with await EtcdMetadata.open(member.url, times=IMPATIENT) as store:
        await put_surely(store, "n", b"0")
        member.stop()
        for call in (
            lambda: store.get("n"),
            lambda: store.txn([], [Put("n", b"1")]),
            lambda: store.grant_lease(5),
            lambda: store.range(""),
        ):
            started = time.monotonic()
            with pytest.raises(MetadataUnavailable, match="metadata store"):
                await call()
            assert time.monotonic() - started < WAIT_S / 3
        member.go_on()
        await put_surely(store, "n", b"2")


# Lost replies.


async def test_a_transaction_whose_reply_is_lost_is_unknown_and_not_sent_again(etcd: Any, proxy_of: Proxies) -> None:
    proxy = await proxy_of(etcd.address)
    async with (
        await EtcdMetadata.open(etcd.url) as direct,
        await EtcdMetadata.open(proxy.url, times=QUICK) as store,
    ):
        await direct.txn([], [Put("lost", b"before")])
        proxy.lose_replies()
        sending = asyncio.create_task(store.txn([exists("lost")], [Put("lost", b"after")]))
        await wait_value(direct, "lost", b"after")
        revision = etcd.revision()
        proxy.cut()
        proxy.heal()
        with pytest.raises(MetadataUnavailable, match="may or may not have been applied"):
            await sending
        await wait_value(store, "lost", b"after")
        assert etcd.revision() == revision


async def test_a_transaction_whose_request_is_lost_is_unknown_too(etcd: Any, proxy_of: Proxies) -> None:
    proxy = await proxy_of(etcd.address)
    async with await EtcdMetadata.open(proxy.url, times=QUICK) as store:
        proxy.hang()
        sending = asyncio.create_task(store.txn([absent("never")], [Put("never", b"")]))
        await asyncio.sleep(0)
        proxy.cut()
        with pytest.raises(MetadataUnavailable):
            await sending
        proxy.heal()
        assert await store.get("never") is None


async def test_reads_are_asked_again_over_a_cut_connection(etcd: Any, proxy_of: Proxies) -> None:
    proxy = await proxy_of(etcd.address)
    async with await EtcdMetadata.open(proxy.url, times=QUICK) as store:
        await store.txn([], [Put("n", b"0")])
        for _ in range(5):
            proxy.cut()
            found = await store.get("n")
            assert found is not None
            proxy.cut()
            assert (await store.range("n")).items == (found,)
            proxy.cut()
            assert (await store.txn([exists("n")], [])).succeeded


async def test_closing_the_store_ends_what_is_under_way(etcd: Any, proxy_of: Proxies) -> None:
    proxy = await proxy_of(etcd.address)
    store = await EtcdMetadata.open(proxy.url)
    proxy.hang()
    calls = [asyncio.create_task(call) for call in (store.get("n"), store.txn([], [Put("n", b"")]))]
    await asyncio.sleep(0)
    await asyncio.wait_for(store.close(), WAIT_S)
    for call in calls:
        with pytest.raises(MetadataError):
            await asyncio.wait_for(call, WAIT_S)


async def test_a_request_with_little_time_left_does_not_end_the_connection(fake_etcd: Any, proxy_of: Proxies) -> None:
    proxy = await proxy_of(f"127.0.0.1:{fake_etcd.port}")
    async with await EtcdMetadata.open(proxy.url, times=Times(WAIT_S, WAIT_S, WAIT_S)) as store:
        connection = await store._channel.connected(None)
        store._channel.times = Times(WAIT_S, 0.01, WAIT_S)
        proxy.hang()
        assert "no response in time" in await error_of(store.get("n"))
        assert not connection.disconnected.is_set()


async def test_a_stream_that_is_closed_at_once_does_not_keep_its_socket(fake_etcd: Any) -> None:
    gc.disable()
    try:
        async with await EtcdMetadata.open(fake_etcd.url) as store:
            stream = (await store._channel.connected(None)).stream(WATCH)
            freed = asyncio.Event()
            weakref.finalize(stream._call, freed.set)
            stream.close()
            del stream
        await asyncio.wait_for(freed.wait(), WAIT_S)
    finally:
        gc.enable()


async def test_the_sockets_of_a_stopped_server_are_closed_without_a_garbage_collection(etcd_cluster: Cluster) -> None:
    (member,) = etcd_cluster(1)
    port = int(member.url.rpartition(":")[2])

    def sockets() -> int:
        return sum(1 for one in psutil.Process().net_connections() if one.raddr and one.raddr.port == port)

    gc.collect()
    gc.disable()
    try:
        async with await EtcdMetadata.open(member.url, times=Times(attempt_s=2.0, call_s=3.0)) as store:
            store.watch("n", from_revision=1)
            lease = await store.grant_lease(5)
            member.stop()
            errors = await asyncio.gather(store.get("n"), store.txn([], [Put("n", b"1")]), return_exceptions=True)
            assert all(isinstance(error, MetadataUnavailable) for error in errors)
            await lease.wait_lost()
            member.go_on()
            await put_surely(store, "n", b"2")
            async with asyncio.timeout(WAIT_S):
                while sockets() > 1:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
    finally:
        gc.enable()


# Servers that are no etcd, or the wrong one.


async def test_an_unreachable_store_is_named_with_its_endpoints_and_what_to_check(unused_ports: Any) -> None:
    one, two = unused_ports(2)
    with pytest.raises(
        MetadataUnavailable, match=rf"check that it runs.*127.0.0.1:{one}: .*127.0.0.1:{two}: .*nothing listens there"
    ):
        await EtcdMetadata.open(f"etcd://127.0.0.1:{one},127.0.0.1:{two}", open_s=1.0)


async def test_a_member_that_is_down_is_named_while_another_one_serves(etcd: Any, unused_ports: Any) -> None:
    down = f"127.0.0.1:{unused_ports(1)[0]}"
    async with await EtcdMetadata.open(f"{url_of(etcd)},{down}", times=Times(attempt_s=10)) as store:
        assert await store.failing_endpoints() == {down: "connection refused: nothing listens there"}


async def test_endpoints_of_two_clusters_are_never_mixed(etcd: Any, etcd_cluster: Cluster) -> None:
    (other,) = etcd_cluster(1)
    async with await EtcdMetadata.open(url_of(other, etcd), times=Times(attempt_s=10, call_s=0.5)) as store:
        await put_surely(store, "n", b"other")
        other.kill()
        async with asyncio.timeout(WAIT_S):
            while "belongs to another etcd cluster: use endpoints of one" not in await error_of(store.get("n")):
                continue


async def test_answers_of_a_store_that_lost_its_data_are_refused(fake_etcd: Any) -> None:
    def response(revision: int) -> bytes:
        return bytes(pb.RangeResponse(header=fake_etcd.header(revision)).SerializeToString())

    fake_etcd.responses["KV/Range"] = lambda request: response(100)
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        assert await store.get("n") is None
        fake_etcd.responses["KV/Range"] = lambda request: response(99)
        with pytest.raises(MetadataUnavailable, match="reported earlier: if etcd was restored from a snapshot, stop"):
            await store.get("n")


@asynccontextmanager
async def tcp_server(reply: bytes) -> AsyncIterator[str]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.write(reply)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    yield f"etcd://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    server.close()


@pytest.mark.parametrize(
    "reply", [b"", b"SSH-2.0-OpenSSH_9.2\r\n", bytes(range(256)) * 20, b"HTTP/1.1 400 Bad Request\r\n\r\n"]
)
async def test_a_server_of_another_kind_is_refused(reply: bytes) -> None:
    async with tcp_server(reply) as url:
        with pytest.raises(MetadataError, match=r"check that .* are its client addresses"):
            await EtcdMetadata.open(url, open_s=0.5)


async def test_a_grpc_server_that_is_no_etcd_is_refused_without_waiting(fake_etcd: Any) -> None:
    for responses in ({}, {"Maintenance/Status": lambda request: b""}):
        fake_etcd.responses = responses
        async with asyncio.timeout(WAIT_S / 2):
            with pytest.raises(MetadataError, match="the server is not an etcd"):
                await EtcdMetadata.open(fake_etcd.url, open_s=WAIT_S)


async def test_a_learner_is_refused_and_a_member_without_leader_waited_for(fake_etcd: Any) -> None:
    header = fake_etcd.header()
    states = [
        (
            pb.StatusResponse(header=header, leader=1, is_learner=True),
            MetadataError,
            "learner.*addresses of voting members",
        ),
        (pb.StatusResponse(header=header), MetadataUnavailable, "no leader: a majority"),
    ]
    for status, error, message in states:
        fake_etcd.responses["Maintenance/Status"] = lambda request, status=status: status.SerializeToString()
        with pytest.raises(error, match=message):
            await EtcdMetadata.open(fake_etcd.url, open_s=1.0)


async def test_an_etcd_that_asks_for_credentials_is_refused_with_its_answer(etcd_cluster: Cluster) -> None:
    (member,) = etcd_cluster(1)
    for method, request in (
        ("Auth/RoleAdd", b"\x0a\x04root"),
        ("Auth/UserAdd", b"\x0a\x04root\x12\x01x"),
        ("Auth/UserGrantRole", b"\x0a\x04root\x12\x04root"),
        ("Auth/AuthEnable", b""),
    ):
        member.call(method, Raw(request), Raw)
    with pytest.raises(MetadataError, match=r"set metadata_user.*user name is empty"):
        await EtcdMetadata.open(member.url)


async def test_an_etcd_that_asks_for_credentials_at_once_is_refused_without_waiting(fake_etcd: Any) -> None:
    fake_etcd.responses["Maintenance/Status"] = lambda request: fake_etcd.NO_USER
    async with asyncio.timeout(WAIT_S / 2):
        with pytest.raises(MetadataError, match=r"set metadata_user.*user name is empty"):
            await EtcdMetadata.open(fake_etcd.url, open_s=WAIT_S)


async def test_rights_that_are_withdrawn_later_count_as_no_answer(fake_etcd: Any) -> None:
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        for method, call in (("KV/Txn", store.txn([], [Put("n", b"")])), ("KV/Range", store.get("n"))):
            fake_etcd.responses[method] = lambda request: fake_etcd.DENIED
            with pytest.raises(MetadataUnavailable, match=r"a role for the prefix.*permission denied"):
                await call


async def test_an_etcd_without_space_is_named_with_the_command_that_says_so(fake_etcd: Any) -> None:
    fake_etcd.responses["KV/Txn"] = lambda request: fake_etcd.NO_SPACE
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        with pytest.raises(MetadataUnavailable, match=r"no space left.*etcdctl alarm list.*space exceeded"):
            await store.txn([], [Put("n", b"")])


class Raw:
    """A message of a service without generated classes."""

    def __init__(self, data: bytes = b"") -> None:
        self._data = data

    def SerializeToString(self) -> bytes:
        return self._data

    @staticmethod
    def FromString(data: bytes) -> bytes:
        return data


# Wrong answers.


async def ask_everything(store: EtcdMetadata) -> list[Any]:
    """What the calls return, or the error that they raise."""
    calls = (store.get("k"), store.range("k"), store.txn([], [Put("k", b"")]), store.grant_lease(5))
    responses: list[Any] = []
    for call in calls:
        responses += await asyncio.wait_for(asyncio.gather(call, return_exceptions=True), WAIT_S)
    return responses


MESSAGES = st.one_of(
    st.binary(max_size=40),
    st.builds(
        lambda cluster, revision, rest: (
            pb.RangeResponse(header=pb.ResponseHeader(cluster_id=cluster, revision=revision)).SerializeToString() + rest
        ),
        st.sampled_from([0, 7, 8]),
        st.integers(-1, 2),
        st.binary(max_size=20),
    ),
)


@pytest.mark.slow
@given(data=MESSAGES)
@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
def test_whatever_bytes_a_server_sends_there_is_no_wrong_answer(data: bytes, fake_runner: Any) -> None:
    async def lie(fake: Any) -> None:
        honest = dict(fake.responses)
        async with await EtcdMetadata.open(fake.url, times=IMPATIENT) as store:
            for method in ("KV/Range", "KV/Txn", "Lease/LeaseGrant", "Lease/LeaseKeepAlive", "Watch/Watch"):
                fake.responses[method] = lambda request: data
            watch = store.watch("k", from_revision=1)
            for response in await ask_everything(store):
                assert not isinstance(response, Exception) or isinstance(response, MetadataError), response
                assert (
                    not isinstance(response, MetadataError)
                    or "reason=`" in str(response)
                    or "endpoints=`" in str(response)
                )
                assert not isinstance(response, KeyValue) or response.key == "k"
                assert not isinstance(response, RangeResult) or response.revision >= 1
            await watch.close()
        fake.responses = honest

    fake_runner(lie)


# Pages.


async def test_a_range_that_is_compacted_while_it_is_read_is_read_again(fake_etcd: Any) -> None:
    def page(key: bytes, revision: int, more: bool) -> bytes:
        kv = pb.KeyValue(key=key, create_revision=1, mod_revision=1)
        response = pb.RangeResponse(header=fake_etcd.header(revision), kvs=[kv], more=more)
        return bytes(response.SerializeToString())

    pages: list[bytes | None] = [page(b"a", 5, True), fake_etcd.COMPACTED, page(b"b", 9, True), page(b"c", 9, False)]
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        asked: list[int] = []

        def response(request: bytes) -> bytes | None:
            asked.append(pb.RangeRequest.FromString(request).revision)
            return pages.pop(0)

        fake_etcd.responses["KV/Range"] = response
        found = await store.range("")
    assert ([item.key for item in found.items], found.revision, found.more) == (["b", "c"], 9, False)
    assert asked == [0, 5, 0, 9]


@pytest.mark.slow
@pytest.mark.parametrize("connects_first", [False, True])
async def test_a_lookup_that_outlasts_an_attempt_is_not_started_again(
    fake_etcd: Any, monkeypatch: Any, connects_first: bool
) -> None:
    """The first endpoint responds after three attempts. With `connects_first`, it connects as the third one ends."""
    connections: list[Connection] = []
    timeouts: list[float] = []
    responds = asyncio.Event()
    send = Connection._send

    def was_slow(choice: EndpointChoice, now: float) -> None:
        timeouts.append(now)
        if len(timeouts) == 3:
            responds.set()

    async def after_lookup(connection: Connection, method: Any, request: Any, timeout_s: float, headers: Any) -> Any:
        if connection not in connections:
            connections.append(connection)
        try:
            await asyncio.wait_for((connection.disconnected if connection.index else responds).wait(), timeout_s)
        except TimeoutError:
            raise NoResponse("no response in time") from None
        return await send(connection, method, request, WAIT_S, headers)

    monkeypatch.setattr(EndpointChoice, "was_slow", was_slow)
    monkeypatch.setattr(Connection, "_send", after_lookup)
    monkeypatch.setattr(
        Connection, "is_established", property(lambda one: connects_first and one.index == 0 and len(timeouts) == 3)
    )
    url = f"etcd://localhost:{fake_etcd.port},LOCALHOST:{fake_etcd.port}"
    async with await EtcdMetadata.open(url, times=QUICK, open_s=WAIT_S) as store:
        assert await store.get("a") is None
        assert [connection.disconnected.is_set() for connection in connections] == [False, True]


async def test_etcd_reports_its_release_and_the_metadata_server_has_none(etcd: Any, metadata_server: Any) -> None:
    async with await EtcdMetadata.open(etcd.url) as store:
        assert list(await store.etcd_versions()) == [etcd.address]
        assert unsupported_members(await store.etcd_versions()) == []
    async with await EtcdMetadata.open(metadata_server.url) as store:
        assert await store.etcd_versions() == {}


async def test_a_release_of_etcd_with_stale_reads_is_a_notice(fake_etcd: Any) -> None:
    members = pb.MemberListResponse(header=fake_etcd.header(), members=[pb.Member(peer_urls=["http://a:2380"])])
    fake_etcd.responses["Cluster/MemberList"] = lambda request: members.SerializeToString()
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        [notice] = unsupported_members(await store.etcd_versions())
    assert notice.endswith(f"(etcd=`3.5.0 at 127.0.0.1:{fake_etcd.port}`)")


async def test_a_backup_reads_the_only_member_that_is_left(etcd_cluster: Cluster, tmp_path, monkeypatch) -> None:
    members, keys = etcd_cluster(3), Keyspace("c1")
    async with await EtcdMetadata.open(url_of(members[0]), open_s=WAIT_S, times=QUICK) as store:
        instance = await cluster_instance(store, keys)
        await store.txn([], [Put(keys.schema(number), b"schema") for number in range(1, 50)])
        records = len((await store.range(keys.root)).items)
    for member in members[1:]:
        member.kill()
    monkeypatch.setattr(
        "magnetar.metadata.backends.etcd_survivor.Survivor.range.__kwdefaults__", {"after": "", "limit": 7}
    )
    monkeypatch.setitem(EtcdMetadata.open.__kwdefaults__, "open_s", 0.2)
    found = await asyncio.to_thread(back_up, tmp_path / "file", url_of(*members), "", "")
    assert (found.header.instance, found.records) == (instance, records)
    assert found.survivor == url_of(members[0]).removeprefix("etcd://")
    with pytest.raises(BackupFailed, match="may be older than the existing file"):
        await asyncio.to_thread(back_up, tmp_path / "file", url_of(*members), "", "")
