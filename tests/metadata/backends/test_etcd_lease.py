"""Leases in etcd: how long a holder may rely on them."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends import etcd_lease
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import EtcdStream, Times
from magnetar.metadata.backends.etcd_lease import LeaseTerm
from magnetar.metadata.store import Changes, MetadataUnavailable, Put

WAIT_S = 30.0
QUICK = Times(attempt_s=0.5, call_s=20.0, ping_s=0.2)

# The term.


def test_a_term_counts_from_the_sending_and_ends_before_the_servers() -> None:
    term = LeaseTerm(5.0, sent_at=100.0)
    assert not term.lost(104.4)
    assert term.ends_at == 104.5
    assert term.lost(104.5)


def test_an_answered_keepalive_extends_the_term_from_when_it_was_sent() -> None:
    term = LeaseTerm(5.0, sent_at=100.0)
    term.renewed(101.0, 5.0, now=103.0)
    assert term.ends_at == 105.5


def test_a_lost_lease_is_not_found_again() -> None:
    term = LeaseTerm(5.0, sent_at=100.0)
    term.renewed(104.0, 5.0, now=104.6)
    assert term.lost(104.6)
    term.renewed(104.6, 5.0, now=104.7)
    assert term.lost(100.0)


def test_a_lease_that_the_server_does_not_know_is_lost_at_once() -> None:
    term = LeaseTerm(5.0, sent_at=100.0)
    term.renewed(100.5, 0, now=100.6)
    assert term.lost(100.6)


def test_a_renewal_never_extends_a_lease_beyond_its_granted_time() -> None:
    term = LeaseTerm(5.0, sent_at=100.0)
    term.renewed(101.0, 1e9, now=101.0)
    assert term.ends_at == 105.5


def test_a_shorter_remaining_time_is_accepted() -> None:
    term = LeaseTerm(10.0, sent_at=100.0)
    term.renewed(108.0, 4.0, now=108.1)
    assert term.ends_at == pytest.approx(111.6)


def test_keepalives_are_due_three_times_in_a_term() -> None:
    term = LeaseTerm(6.0, sent_at=100.0)
    assert term.pause_s(100.5) == 1.5
    assert term.pause_s(103.0) == 0


@pytest.mark.slow
@given(
    st.floats(1, 100),
    st.lists(st.tuples(st.floats(0, 20), st.floats(0, 5), st.floats(0, 5), st.sampled_from([0.9, 1.0]))),
)
def test_a_holder_never_believes_longer_than_the_server(
    ttl_s: float, rounds: list[tuple[float, float, float, float]]
) -> None:
    """The server counts from when it handles a request, `there_s` after it was sent, and may answer late."""
    now = 0.0
    term, server_ends_at = LeaseTerm(ttl_s, sent_at=now), now + ttl_s
    for pause_s, there_s, back_s, answered in rounds:
        now += pause_s
        handled_at = now + there_s
        alive = handled_at < server_ends_at
        server_ends_at = handled_at + ttl_s if alive else server_ends_at
        if answered == 1.0:
            term.renewed(now, ttl_s if alive else 0, handled_at + back_s)
        now = handled_at + back_s
        assert term.lost(now) or now < server_ends_at


# The real thing.


@pytest.fixture
def alone(etcd_cluster: Callable[[int], list[Any]]) -> Any:
    return etcd_cluster(1)[0]


async def surely(call: Callable[[], Any]) -> Any:
    """Retries while the members elect a leader."""
    while True:
        try:
            return await asyncio.to_thread(call)
        except grpc.RpcError:
            continue


async def expiry(etcd: Any, store: EtcdMetadata, ttl_s: int) -> None:
    """Returns when a lease of `ttl_s` without keepalives has expired: so much of the server's time has passed."""
    grant = partial(etcd.call, "Lease/LeaseGrant", pb.LeaseGrantRequest(ttl=ttl_s), pb.LeaseGrantResponse)
    control = pb.PutRequest(key=b"control", lease=(await surely(grant)).id)
    put = await surely(partial(etcd.call, "KV/Put", control, pb.PutResponse))
    async for event in store.watch("control", from_revision=put.header.revision + 1):
        assert isinstance(event, Changes)
        return


async def test_a_lease_outlives_its_time_for_as_long_as_it_is_held(etcd: Any, clock: Any) -> None:
    async with await EtcdMetadata.open(etcd.url, clock=clock) as store:
        lease = await store.grant_lease(1.2)
        assert lease.ttl_s == 2
        await store.txn([], [Put("held", b"", lease.lease_id)])
        await asyncio.wait_for(expiry(etcd, store, 3), WAIT_S)
        assert not lease.lost
        assert await store.get("held") is not None
        await lease.revoke()
        assert await store.get("held") is None


async def test_a_lease_that_another_client_revoked_is_lost_before_its_time_is_over(etcd: Any, clock: Any) -> None:
    async with await EtcdMetadata.open(etcd.url, clock=clock) as store:
        lease = await store.grant_lease(2)
        etcd.call("Lease/LeaseRevoke", pb.LeaseRevokeRequest(id=lease.lease_id), pb.LeaseRevokeResponse)
        await asyncio.wait_for(lease.wait_lost(), WAIT_S)
        assert lease.lost
        await lease.revoke()


async def test_a_holder_considers_its_lease_lost_while_the_server_still_has_it(alone: Any, clock: Any) -> None:
    async with await EtcdMetadata.open(alone.url, times=QUICK, clock=clock) as store:
        lease = await store.grant_lease(60)
        await store.txn([], [Put("held", b"", lease.lease_id)])
        alone.stop()
        clock.now += 53.9
        assert not lease.lost
        clock.now += 0.2
        assert lease.lost
        alone.go_on()
        async with await EtcdMetadata.open(alone.url) as other:
            assert await other.get("held") is not None
        clock.now -= 10
        assert lease.lost


async def test_a_lease_that_ended_while_the_system_was_suspended_is_lost(
    etcd: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No timer of the event loop has counted that time."""
    read, suspended_s = time.clock_gettime, 0.0
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + suspended_s * (clock == time.CLOCK_BOOTTIME))
    async with await EtcdMetadata.open(etcd.url) as store:
        lease = await store.grant_lease(60)
        assert not lease.lost
        suspended_s = 60.0
        assert lease.lost
        await asyncio.wait_for(lease.wait_lost(), 10)


async def test_a_waiting_task_is_notified_of_a_lease_that_the_server_does_not_renew(alone: Any) -> None:
    async with await EtcdMetadata.open(alone.url, times=QUICK) as store:
        lease = await store.grant_lease(1)
        revision = (await store.txn([], [Put("held", b"", lease.lease_id)])).revision
        alone.stop()
        await asyncio.wait_for(lease.wait_lost(), WAIT_S)
        assert lease.lost
        alone.go_on()
        event = await asyncio.wait_for(anext(aiter(store.watch("held", from_revision=revision + 1))), WAIT_S)
        assert isinstance(event, Changes)
        assert event.changes[0].current is None


async def test_a_lease_is_renewed_at_the_next_endpoint_when_its_own_hangs(
    etcd_cluster: Callable[[int], list[Any]], clock: Any
) -> None:
    members = etcd_cluster(3)
    url = "etcd://" + ",".join(member.address for member in members)
    async with await EtcdMetadata.open(url, times=QUICK, clock=clock) as store:
        lease = await store.grant_lease(4)
        await store.txn([], [Put("held", b"", lease.lease_id)])
        members[0].stop()
        await asyncio.wait_for(expiry(members[1], store, 4), WAIT_S)
        assert not lease.lost
        assert await store.get("held") is not None


async def test_closing_the_store_loses_a_lease_and_leaves_its_keys_to_the_server(etcd: Any) -> None:
    async with await EtcdMetadata.open(etcd.url) as other:
        store = await EtcdMetadata.open(etcd.url)
        lease = await store.grant_lease(1)
        revision = (await store.txn([], [Put("held", b"", lease.lease_id)])).revision
        await store.close()
        assert lease.lost
        assert await other.get("held") is not None
        event = await asyncio.wait_for(anext(aiter(other.watch("held", from_revision=revision + 1))), WAIT_S)
        assert isinstance(event, Changes)
        assert event.changes[0].current is None


async def test_a_process_that_stops_does_not_wait_long_for_a_store_that_is_away(
    alone: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_lease, "REVOKE_S", 0.1)
    async with await EtcdMetadata.open(alone.url, times=Times(call_s=WAIT_S)) as store:
        lease = await store.grant_lease(30)
        alone.stop()
        with pytest.raises(MetadataUnavailable, match="the lease will expire by itself"):
            await asyncio.wait_for(lease.revoke(), WAIT_S / 2)


async def test_revoking_a_lease_without_an_answer_has_an_unknown_outcome(alone: Any) -> None:
    async with await EtcdMetadata.open(alone.url, times=Times(attempt_s=0.5, call_s=2.0, ping_s=0.2)) as store:
        lease = await store.grant_lease(30)
        alone.stop()
        with pytest.raises(MetadataUnavailable):
            await lease.revoke()
        assert lease.lost


async def test_a_late_renewal_keeps_the_connection_to_an_endpoint_that_serves_requests(fake_etcd, clock, monkeypatch):
    """The endpoint runs in this process, because one that stalls on its own would rightly be disconnected."""
    receive, renewed = EtcdStream.receive, asyncio.Event()
    lease = {"header": fake_etcd.header(), "id": 1, "ttl": 3}
    fake_etcd.responses["Lease/LeaseGrant"] = lambda request: pb.LeaseGrantResponse(**lease).SerializeToString()
    fake_etcd.responses["Lease/LeaseKeepAlive"] = lambda request: pb.LeaseKeepAliveResponse(**lease).SerializeToString()

    async def late(stream):
        until = time.monotonic() + 1.5  # Twice the timeout of a renewal.
        while time.monotonic() < until:
            await store.get("key")
        response = await receive(stream)
        renewed.set()
        return response

    monkeypatch.setattr(EtcdStream, "receive", late)
    async with await EtcdMetadata.open(fake_etcd.url, times=Times(WAIT_S, WAIT_S), clock=clock) as store:
        connection = await store._channel.connected(None)
        await store.grant_lease(3)
        await asyncio.wait_for(renewed.wait(), WAIT_S)
        assert not connection.disconnected.is_set()


async def test_a_renewal_that_hangs_at_an_endpoint_that_serves_requests_is_repeated(etcd, clock, monkeypatch):
    """A follower forwards a renewal to the leader. If that one is frozen, the renewal outlasts the next election."""
    receive, streams, renewed = EtcdStream.receive, [], asyncio.Event()

    async def first_hangs(stream):
        streams.append(stream)
        while stream is streams[0]:
            await store.get("key")
        response = await receive(stream)
        renewed.set()
        return response

    monkeypatch.setattr(EtcdStream, "receive", first_hangs)
    async with await EtcdMetadata.open(f"etcd://{etcd.address}", clock=clock) as store:
        await store.grant_lease(3)
        await asyncio.wait_for(renewed.wait(), WAIT_S)
