"""A role's session: one leased key, registered once, reported when it is lost, and registered again."""

import asyncio

import pytest
from structlog.testing import capture_logs

from magnetar.metadata.store import MetadataUnavailable, Put
from magnetar.node.registration import IdInUse, Registration
from testing.faulty_store import FaultyStore, before, delay_request, refuse
from testing.memory_store import MemoryStore

KEY = "/magnetar/test/brokers/broker0"
LEASE_S = 0.5


async def test_the_session_is_the_create_revision_of_the_key() -> None:
    async with MemoryStore() as store:
        registration = Registration(store, KEY, b"value", LEASE_S)
        session = await registration.register()
        stored = await store.get(KEY)
        assert stored is not None
        assert stored.create_revision == session == registration.session
        await registration.update(b"other")
        updated = await store.get(KEY)
        assert updated is not None
        assert (updated.value, updated.create_revision) == (b"other", session)
        await registration.close()
        assert await store.get(KEY) is None


async def test_an_id_in_use_is_refused_after_one_lease() -> None:
    async with MemoryStore() as store:
        first = Registration(store, KEY, b"first", LEASE_S)
        await first.register()
        second = Registration(store, KEY, b"second", LEASE_S)
        with pytest.raises(IdInUse, match="stop it or choose another id"):
            await second.register()
        await second.close()
        stored = await store.get(KEY)
        assert stored is not None
        assert stored.value == b"first"
        await first.close()


async def test_a_successor_waits_as_long_as_the_store_granted() -> None:
    async with FaultyStore(memory := MemoryStore()) as store:
        store.lease_factor = 2
        # This lease is not renewed: its holder was killed.
        await store.txn([], [Put(KEY, b"killed", await memory.grant_remote_lease(2 * LEASE_S))])
        second = Registration(store, KEY, b"second", LEASE_S)
        assert await second.register()
        await second.close()


async def test_a_lost_session_is_reported_and_replaced_by_a_new_one() -> None:
    async with MemoryStore() as store:
        reported: list[str] = []
        again = asyncio.Event()

        def on_session(session: int) -> None:
            reported.append("session")
            if len(reported) == 3:
                again.set()

        registration = Registration(
            store, KEY, b"value", LEASE_S, on_session=on_session, on_lost=lambda: reported.append("lost")
        )
        first = await registration.register()
        stored = await store.get(KEY)
        assert stored is not None
        with capture_logs() as logged:
            await store.revoke_lease(stored.lease_id)
            await again.wait()
        assert reported == ["session", "lost", "session"]
        assert registration.session is not None
        assert registration.session > first
        # The new session is logged at the same level as the loss.
        told_people = [(line["event"], line["session"]) for line in logged if line["log_level"] == "warning"]
        assert told_people == [("session lost", first), ("registered again", registration.session)]
        await registration.close()


async def test_a_lost_session_continues_if_its_key_still_exists() -> None:
    async with FaultyStore(MemoryStore()) as store:
        reported: list[int | None] = []
        again = asyncio.Event()

        def on_session(session: int) -> None:
            reported.append(session)
            if len(reported) == 3:
                again.set()

        registration = Registration(
            store, KEY, b"value", LEASE_S, on_session=on_session, on_lost=lambda: reported.append(None)
        )
        session = await registration.register()
        first, *_ = store.leases
        first.become_lost()  # only its holder considers it lost
        await again.wait()
        assert reported == [session, None, session]
        stored = await store.get(KEY)
        assert stored is not None
        assert (stored.create_revision, stored.lease_id) == (session, store.leases[1].lease_id)
        # The first lease has no effect on the new session.
        await store.inner.revoke_lease(first.lease_id)
        assert await store.get(KEY) == stored
        await registration.close()
        assert await store.get(KEY) is None


async def test_a_value_that_changes_while_a_lost_session_continues_is_registered() -> None:
    async with FaultyStore(MemoryStore()) as store:
        sessions: asyncio.Queue[int] = asyncio.Queue()
        updates: list[asyncio.Task[None]] = []

        async def leave() -> None:
            updates.append(asyncio.create_task(registration.update(b"leaving")))
            await asyncio.sleep(0)

        registration = Registration(store, KEY, b"serving", LEASE_S, on_session=sessions.put_nowait)
        session = await registration.register()
        store.faults.append(before(leave))
        store.leases[0].become_lost()  # type: ignore[attr-defined]
        assert [await sessions.get(), await sessions.get()] == [session, session]
        await asyncio.gather(*updates)
        stored = await store.get(KEY)
        assert stored is not None
        assert stored.value == b"leaving"
        await registration.close()


async def test_a_late_update_does_not_tie_the_session_to_the_lost_lease() -> None:
    async with FaultyStore(MemoryStore()) as store:
        sessions: asyncio.Queue[int] = asyncio.Queue()
        registration = Registration(store, KEY, b"serving", LEASE_S, on_session=sessions.put_nowait)
        session = await registration.register()
        store.faults.append(delay_request)
        with pytest.raises(MetadataUnavailable):
            await registration.update(b"late")
        store.leases[0].become_lost()  # type: ignore[attr-defined]
        assert [await sessions.get(), await sessions.get()] == [session, session]
        await store.arrive()
        await store.inner.revoke_lease(store.leases[0].lease_id)  # type: ignore[attr-defined]
        stored = await store.get(KEY)
        assert stored is not None
        assert stored.create_revision == registration.session
        await registration.close()


async def test_a_store_that_refuses_for_a_moment_does_not_end_the_registration() -> None:
    async with FaultyStore(MemoryStore()) as store:
        sessions: asyncio.Queue[int] = asyncio.Queue()
        registration = Registration(store, KEY, b"serving", LEASE_S, on_session=sessions.put_nowait)
        session = await registration.register()
        store.faults.append(refuse)
        store.leases[0].become_lost()  # type: ignore[attr-defined]
        async with asyncio.timeout(10):
            assert [await sessions.get(), await sessions.get()] == [session, session]
        await registration.close()


async def test_a_server_registers_again_although_handling_the_loss_failed() -> None:
    async with MemoryStore() as store:
        sessions = asyncio.Queue[int]()
        registration = Registration(store, KEY, b"", LEASE_S, on_session=sessions.put_nowait, on_lost=[].pop)
        assert await registration.register() == sessions.get_nowait()
        stored = await store.get(KEY)
        assert stored is not None
        await store.revoke_lease(stored.lease_id)
        assert await asyncio.wait_for(sessions.get(), 20) > stored.create_revision
        await registration.close()
