"""A broker that several teams share: it has TLS, enforces access, and serves the clients of all protocols."""

import json
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import KafkaAcl, connect
from magnetar.http_api.schemas import SchemaRest
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.node.certificates import new_authority
from magnetar.node.telemetry import HttpServer
from magnetar.node.tls import ServerCertificate
from testing.certificate_files import write_certificate
from testing.kafka_acls import AclClient
from testing.pulsar import RawClient, address_of

ANY_PORT = "127.0.0.1:0"


class SharedBroker(AsyncExitStack):
    """`admin` belongs to `token:root`, which may do everything. Clients are closed with this object."""

    def __init__(self, cluster, folder):
        super().__init__()
        self.cluster, self.folder, self.ca = cluster, folder, folder / "tls/ca.crt"
        self.authority = new_authority("test", days=1)
        write_certificate(folder / "tls", self.authority, "127.0.0.1", "localhost")

    async def start(self, **settings):
        self.certificate = ServerCertificate(self.folder / "tls", CollectorRegistry())
        if "client_ca_file" in settings:
            self.certificate.trust_clients(Path(settings["client_ca_file"]))
        self.broker = await self.add_broker("broker0", **settings)
        self.kafka_address = f"127.0.0.1:{self.broker.protocols[0].port}"
        self.pulsar_address = address_of(self.broker)
        async with connect(self.broker.address) as first:
            root = await first.admin.access.tokens.create("root", expires=timedelta(days=900))
            await first.admin.access.grant("token:root", "*/*/*", ["operate", "admin"])
            await first.admin.access.mode("enforce")
        self.root = await self.native(root.secret)
        self.admin = self.root.admin
        return self

    async def add_broker(self, name, **settings):
        ports = {"tls_listen": ANY_PORT, "kafka_listen": ANY_PORT, "pulsar_listen": ANY_PORT}
        settings = ports | {"tls_dir": "tls", "audit_file": str(self.folder / "audit.log")} | settings
        return await self.cluster.start_broker(name, encrypted=self.certificate, **settings)

    async def token(self, name):
        return (await self.admin.access.tokens.create(name, expires=timedelta(hours=1))).secret

    async def allow_group(self, principal, pattern, operation="read"):
        is_prefix = pattern != "*" and pattern.endswith("*")
        acl = KafkaAcl(principal, operation, "group", pattern[:-1] if is_prefix else pattern, is_prefix)
        await self.admin.access.kafka_acls.create(acl)
        return acl

    async def native(self, token, **options):
        return await self.enter_async_context(connect(self.broker.tls_address, ca=self.ca, token=token, **options))

    async def kafka(self, token):
        client = await self.enter_async_context(AclClient(self.kafka_address))
        await client.log_in(token)
        await client.ask(ApiKey.FIND_COORDINATOR, key="billing")
        return client

    async def pulsar(self, token):
        client = await RawClient.open(self.pulsar_address)
        self.callback(client.close)
        await client.hello(method="token", credential=token.encode())
        return client

    async def pulsar_rest(self):
        server = HttpServer(CollectorRegistry(), list, api=SchemaRest(lambda: self.broker))
        url = f"http://127.0.0.1:{server.start(ANY_PORT)}/admin/v2/persistent/public/default"
        self.push_async_callback(server.stop)
        return await self.enter_async_context(httpx.AsyncClient(base_url=url, trust_env=False, timeout=60))

    def audited(self, **wanted):
        entries = map(json.loads, (self.folder / "audit.log").read_text().splitlines())
        return [entry for entry in entries if wanted.items() <= entry.items()]


@pytest.fixture
async def shared(cluster, tmp_path):
    async with SharedBroker(cluster, tmp_path) as shared:
        yield await shared.start()
