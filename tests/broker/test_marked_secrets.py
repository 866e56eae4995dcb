"""What a broker and its clients show to others contains no token and no private key."""

import time
import traceback
from collections.abc import AsyncIterator
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client import CollectorRegistry

from magnetar.auth.static_tokens import new_token
from magnetar.broker.broker import Broker
from magnetar.client import NotAuthenticated, NotAuthorized, connect
from magnetar.client._transport.bootstrap import NoBroker
from magnetar.metadata.model.access_codec import encode_grant, encode_mode, encode_token
from magnetar.metadata.model.access_records import AccessMode, Action, GrantRecord
from magnetar.metadata.store import Put
from magnetar.node.certificates import new_authority
from magnetar.node.lifecycle import Stack
from magnetar.node.scrapes import Scrapes
from magnetar.node.settings import BrokerSettings
from magnetar.node.telemetry import HttpServer
from magnetar.node.tls import ServerCertificate
from magnetar.roles.identity_provider import identity_provider
from testing.bookie_cluster import KEYSPACE
from testing.broker_world import Cluster
from testing.certificate_files import write_certificate

METRICS_TOKEN = "marked-metrics-token"
KEY = ec.generate_private_key(ec.SECP256R1())


def signed(key: ec.EllipticCurvePrivateKey) -> str:
    claims = {"iss": "https://id.example", "aud": "production", "sub": "ann", "exp": int(time.time()) + 600}
    return jwt.encode(claims, jwt.Key.load(key, "ES256"))


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture
def certificate(tmp_path: Path, registry: CollectorRegistry) -> ServerCertificate:
    folder = write_certificate(tmp_path / "tls", new_authority("test", days=1), "127.0.0.1")
    return ServerCertificate(folder, registry)


@pytest.fixture
def settings(tmp_path: Path) -> BrokerSettings:
    (tmp_path / "metrics.token").write_text(METRICS_TOKEN)
    (tmp_path / "jwks.json").write_text(f'{{"keys": [{jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key())}]}}')
    return BrokerSettings(
        id="broker0",
        tls_dir=str(tmp_path / "tls"),
        metrics_token_file=str(tmp_path / "metrics.token"),
        jwt_issuer="https://id.example",
        jwt_keys=str(tmp_path / "jwks.json"),
        jwt_audience="production",
    )


@pytest.fixture
async def broker(
    cluster: Cluster, settings: BrokerSettings, certificate: ServerCertificate, registry: CollectorRegistry
) -> AsyncIterator[Broker]:
    """Enforces access. User ann has the topics of tenant a."""
    grant = GrantRecord("user:ann", "a/*/*", frozenset({Action.ADMIN}))
    stored = {
        KEYSPACE.access_mode(): encode_mode(AccessMode.ENFORCE),
        KEYSPACE.grant(grant.principal, grant.topics, grant.subscriptions): encode_grant(grant),
    }
    await cluster.store.txn([], [Put(key, value) for key, value in stored.items()])
    broker = await cluster.start_broker(
        registry=registry, encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0"
    )
    parts = Stack()
    broker.access.identity_provider = await identity_provider(settings, registry, parts)
    yield broker
    await parts.close()


async def test_no_secret_is_in_a_log_metric_error_or_repr(
    cluster: Cluster,
    broker: Broker,
    settings: BrokerSettings,
    certificate: ServerCertificate,
    registry: CollectorRegistry,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    static, record = new_token("bob", time.time_ns() // 1000 + 3_600_000_000, "", 0)
    await cluster.store.txn([], [Put(KEYSPACE.token(record.token_id), encode_token(record))])
    user, forged = signed(KEY), signed(ec.generate_private_key(ec.SECP256R1()))
    shown = [repr(part) for part in (settings, certificate, certificate.channel_tls(), record)]

    async def use(address: str, token: str, expected: type[Exception] | None) -> None:
        async with connect(address, certificate=tmp_path / "tls", token=token, timeout=20) as client:
            try:
                await client.admin.topics.create("a/x/t")
                problem = None
            except Exception as error:
                problem = error
                shown.append("".join(traceback.format_exception(error)))
            assert type(problem) is (expected or type(None)), problem
            shown.extend(repr(part) for part in (client, vars(client)))

    await use(broker.tls_address, user, None)
    await use(broker.tls_address, static, NotAuthorized)
    await use(broker.tls_address, static + "x", NotAuthenticated)
    await use(broker.tls_address, forged, NotAuthenticated)
    await use(broker.address, static, NoBroker)

    http = HttpServer(registry, list, scrapes=Scrapes(Path(settings.metrics_token_file)))
    for given in (METRICS_TOKEN, f"{METRICS_TOKEN}x"):
        status, _, body = http.respond("/metrics", is_encrypted=True, authorization=f"Bearer {given}")
        assert status == (200 if given == METRICS_TOKEN else 401)
        shown.append(body.decode())
    logged = "".join(capfd.readouterr()) + caplog.text
    assert "the token's signature is wrong" in logged
    assert "magnetar_refused_calls_total" in "".join(shown)

    key = (tmp_path / "tls/tls.key").read_text().splitlines()[1:-1]
    secrets = [static.split("_", 2)[2], *(token.rpartition(".")[2] for token in (user, forged)), *key, METRICS_TOKEN]
    assert [secret for secret in secrets if secret in logged or secret in "".join(shown)] == []
