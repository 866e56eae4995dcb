"""What a broker knows of tokens while the metadata store is behind, or away."""

import asyncio
import gc
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client import CollectorRegistry

from magnetar.auth.authorizer import LOOKUPS_PER_S, AccessView
from magnetar.auth.static_tokens import new_token
from magnetar.metadata.model.access_codec import encode_mode, encode_token
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, Put
from magnetar.node.audit import AuditLog
from magnetar.node.authorization import Caller, PortKind, Resource, Rule
from magnetar.node.rpc import RpcError
from magnetar.node.tokens import JwtRules
from magnetar.node.tokens_task import JwtTokens
from magnetar.v1 import access_pb2 as pb
from magnetar.v1 import common_pb2
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("test")
CALLER = Caller(port=PortKind.CLIENTS)
KEY = ec.generate_private_key(ec.SECP256R1())


@pytest.fixture
async def store() -> AsyncIterator[MemoryStore]:
    async with MemoryStore() as store:
        await store.txn([], [Put(KEYSPACE.access_mode(), encode_mode(AccessMode.ENFORCE))])
        yield store


@pytest.fixture
async def view(store: MemoryStore) -> AccessView:
    """It has read the store once, and does not see its changes."""
    view = AccessView(store, KEYSPACE, lambda: 0, AuditLog(CollectorRegistry()))
    await view.start()
    await view.close()
    return view


async def create(store: MemoryStore, name: str) -> tuple[str, str]:
    """The token, and its key."""
    text, token = new_token(name, 1, "ann", 0)
    key = KEYSPACE.token(token.token_id)
    await store.txn([], [Put(key, encode_token(token))])
    return text, key


async def refusal(view: AccessView, token: str, caller: Caller = CALLER) -> common_pb2.ErrorReason:
    with pytest.raises(RpcError) as refused:
        await view.authenticate(token, caller)
    return refused.value.reason


async def test_a_token_counts_before_its_creation_is_noticed(store: MemoryStore, view: AccessView) -> None:
    text, key = await create(store, "bob")
    assert (await view.authenticate(text, CALLER)).principal == "token:bob"
    await store.txn([], [Delete(key)])
    assert (await view.authenticate(text, CALLER)).principal == "token:bob", "it is asked for once"


async def test_a_revoked_token_does_not_come_back_by_an_old_answer(store: MemoryStore) -> None:
    text, key = await create(store, "bob")
    behind = FaultyStore(store)
    behind.fall_behind(key)
    view = AccessView(behind, KEYSPACE, lambda: 0, AuditLog(CollectorRegistry()))
    await view.start()
    revoked = await store.txn([], [Delete(key)])
    await view.applied(revoked.revision)
    assert await refusal(view, text) == common_pb2.ERROR_REASON_UNAUTHENTICATED
    await view.close()


async def test_a_token_that_was_revoked_before_the_broker_started_stays_revoked(store: MemoryStore) -> None:
    text, key = await create(store, "bob")
    behind = FaultyStore(store)
    behind.fall_behind(key)
    await store.txn([], [Delete(key)])
    view = AccessView(behind, KEYSPACE, lambda: 0, AuditLog(CollectorRegistry()))
    await view.start()
    assert await refusal(view, text) == common_pb2.ERROR_REASON_UNAUTHENTICATED
    await view.close()


async def test_invented_tokens_reach_the_store_a_few_times_a_second(
    store: MemoryStore, view: AccessView, monkeypatch: pytest.MonkeyPatch
) -> None:
    known, _ = await create(store, "bob")
    await view.authenticate(known, CALLER)
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 1e9)
    reasons = [await refusal(view, f"mgt_{number:012x}_x") for number in range(LOOKUPS_PER_S + 1)]
    assert set(reasons[:-1]) == {common_pb2.ERROR_REASON_UNAUTHENTICATED}
    assert reasons[-1] == common_pb2.ERROR_REASON_UNAVAILABLE
    assert (await view.authenticate(known, CALLER)).principal == "token:bob"
    monkeypatch.undo()


@pytest.fixture
async def provider(tmp_path: Path) -> JwtTokens:
    described = jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key())
    (tmp_path / "jwks.json").write_text(f'{{"keys": [{described}]}}')
    rules = JwtRules("https://id.example", "production", 1000.0)
    tokens = JwtTokens(rules, str(tmp_path / "jwks.json"), CollectorRegistry(), lambda: 0)
    await tokens.read()
    return tokens


def signed(**claims: object) -> str:
    usual = {"iss": "https://id.example", "aud": "production", "sub": "ann", "exp": 600}
    return jwt.encode(usual | claims, jwt.Key.load(KEY, "ES256"))


@pytest.mark.slow
async def test_a_flood_of_bad_tokens_takes_no_memory_and_keeps_no_one_out(
    store: MemoryStore, view: AccessView, provider: JwtTokens, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of one client, of all kinds, and no two are equal."""
    # The audit log tracks rejected token ids up to this limit, which the first hundred tokens have to reach.
    monkeypatch.setattr("magnetar.node.audit.OF_PRINCIPAL_MAX", 10)
    view.identity_provider = provider.identified
    known, _ = await create(store, "bob")
    flooding, other = replace(CALLER, peer="ipv4:10.0.0.1:1"), replace(CALLER, peer="ipv4:10.0.0.1:2")
    await view.authenticate(known, other)
    foreign, forged = (signed(**claims).rpartition(".")[0] for claims in ({"iss": "https://other"}, {}))
    kinds = "mgt_{:012x}_x", "junk{}", f"{foreign}.{{:086}}", f"{forged}.{{:086}}"
    reasons: Counter[common_pb2.ErrorReason] = Counter()

    async def flood(numbers: range) -> int:
        for number in numbers:
            reasons[await refusal(view, kinds[number % 4].format(number), flooding)] += 1
        gc.collect()
        # Threads that earlier tests have left behind allocate memory too.
        own = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, __file__, all_frames=True)])
        return sum(trace.size for trace in own.traces)

    tracemalloc.start(20)
    before = await flood(range(100))
    assert await flood(range(100, 900)) - before < 10_000  # 200 of each kind, with more than 100 bytes each.
    tracemalloc.stop()
    assert set(reasons) == {common_pb2.ERROR_REASON_UNAUTHENTICATED, common_pb2.ERROR_REASON_UNAVAILABLE}
    assert (await view.authenticate(known, other)).principal == "token:bob"
    assert (await view.authenticate(signed(), other)).principal == "user:ann"


async def test_without_the_store_an_unknown_token_is_not_called_wrong(store: MemoryStore, view: AccessView) -> None:
    known, _ = await create(store, "bob")
    await view.authenticate(known, CALLER)
    await store.close()
    assert (await view.authenticate(known, CALLER)).principal == "token:bob"
    assert await refusal(view, "mgt_0123_x") == common_pb2.ERROR_REASON_UNAVAILABLE


async def test_a_right_of_a_newer_version_leaves_the_others_as_they_are(store: MemoryStore) -> None:
    """While brokers are upgraded one at a time."""
    grant = pb.Grant(principal="token:bob", topics="a/b/c", actions=[pb.ACTION_PRODUCE, 99])  # type: ignore[list-item]
    await store.txn([], [Put(KEYSPACE.grant("token:bob", "a/b/c", "*"), grant.SerializeToString())])
    view = AccessView(store, KEYSPACE, lambda: 0, AuditLog(CollectorRegistry()))
    await view.start()
    bob = replace(CALLER, principal="token:bob")
    assert view.authorize(bob, Rule.PRODUCE, Resource("a/b/c")) is None
    assert view.authorize(bob, Rule.CONSUME, Resource("a/b/c")) is not None
    await view.close()


async def test_access_stays_enforced_when_the_records_are_deleted(store: MemoryStore) -> None:
    view = AccessView(store, KEYSPACE, lambda: 0, AuditLog(CollectorRegistry()))
    await view.start()
    key = KEYSPACE.access_mode()
    for change, is_allowed in ((Delete(key), False), (Put(key, encode_mode(AccessMode.OFF)), True)):
        await view.applied((await store.txn([], [change])).revision)
        assert (view.authorize(CALLER, Rule.OPERATE, Resource()) is None) is is_allowed
    await view.close()
