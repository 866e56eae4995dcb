"""Users of an identity provider meet a broker that enforces access."""

import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client import CollectorRegistry

from magnetar.client import Client, NotAuthenticated, NotAuthorized, connect
from magnetar.metadata.model.access_codec import encode_grant, encode_mode
from magnetar.metadata.model.access_records import AccessMode, Action, GrantRecord
from magnetar.metadata.store import Put
from magnetar.node.certificates import new_authority
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BrokerSettings
from magnetar.node.tls import ServerCertificate
from magnetar.roles.identity_provider import identity_provider
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import Cluster
from testing.certificate_files import write_certificate

KEY = ec.generate_private_key(ec.SECP256R1())
User = Callable[[str], Client]


def token(subject: str, key: ec.EllipticCurvePrivateKey = KEY) -> str:
    claims = {"iss": "https://id.example", "aud": "production", "sub": subject, "exp": int(time.time()) + 600}
    return jwt.encode(claims, jwt.Key.load(key, "ES256"))


@pytest.fixture
async def user(cluster: Cluster, tmp_path: Path) -> AsyncIterator[User]:
    """Connects a user, by name. Ann has the topics of tenant a."""
    authority = new_authority("test", days=1)
    (tmp_path / "ca.crt").write_bytes(authority.certificate)
    (tmp_path / "jwks.json").write_text(f'{{"keys": [{jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key())}]}}')
    grant = GrantRecord("user:ann", "a/*/*", frozenset({Action.ADMIN}))
    stored = {
        KEYSPACE.access_mode(): encode_mode(AccessMode.ENFORCE),
        KEYSPACE.grant(grant.principal, grant.topics, grant.subscriptions): encode_grant(grant),
    }
    await cluster.store.txn([], [Put(key, value) for key, value in stored.items()])
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    broker = await cluster.start_broker(encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0")
    settings = BrokerSettings(
        id="broker0",
        jwt_issuer="https://id.example",
        jwt_keys=str(tmp_path / "jwks.json"),
        jwt_audience="production",
    )
    parts = Stack()
    broker.access.identity_provider = await identity_provider(settings, CollectorRegistry(), parts)
    yield lambda token: connect(broker.tls_address, ca=tmp_path / "ca.crt", token=token, timeout=20)
    await parts.close()


async def test_a_user_may_do_what_was_granted_to_its_name(user: User) -> None:
    async with user(token("ann")) as ann, ann.producer("a/x/t") as producer:
        assert (await producer.send(b"1")).offset == 0
        with pytest.raises(NotAuthorized, match="user:ann does not have permission"):
            await ann.admin.topics.create("b/x/t")
    async with user(token("bob")) as bob:
        with pytest.raises(NotAuthorized, match="user:bob does not have permission"):
            await bob.admin.topics.describe("a/x/t")


async def test_a_forged_token_is_refused_without_the_cause(user: User, capsys: pytest.CaptureFixture[str]) -> None:
    forged = token("ann", ec.generate_private_key(ec.SECP256R1()))
    async with user(forged) as client:
        with pytest.raises(NotAuthenticated) as refused:
            await client.admin.topics.list()
    assert str(refused.value) == "the token is not valid, or has expired: use another one"
    logged = "".join(capsys.readouterr())
    assert "the token's signature is wrong" in logged
    assert forged.rpartition(".")[2] not in logged
