"""The Kafka and Pulsar ports keep track of their TLS connections on uvloop, which servers use, as on asyncio's loop."""

import asyncio
import os
import resource
import ssl
from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace

import pytest
import structlog
import uvloop
from prometheus_client import CollectorRegistry

from magnetar.broker_api.network import listener
from magnetar.broker_api.network.connection_limits import ConnectionLimits
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.roles.certificates import create_authority
from magnetar.runtime.supervisor import Supervisor
from testing.certificate_files import write_certificate
from testing.client_certificates import issued

on_both_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


class Greeter(listener.ClientConnection):
    def __init__(self, _kind):
        self.is_closed = asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport
        transport.write(b"!")

    def connection_lost(self, _error):
        self.is_closed.set()

    async def closed(self):
        await self.is_closed.wait()

    def start_over(self, _why):
        self.transport.abort()


class Port(AsyncExitStack):
    """A TLS port that admits one connection from each host, unless it is given other limits."""

    def __init__(self, folder, limits=None):
        super().__init__()
        write_certificate(folder / "tls", new_authority("test", days=1), "127.0.0.1")
        create_authority(folder / "clients", "clients", 10)
        app = issued(folder / "clients", "app")
        self.context = ssl.create_default_context(cafile=folder / "tls/ca.crt")
        self.context.load_cert_chain(app / "tls.crt", app / "tls.key")
        self.certificate = ServerCertificate(folder / "tls", CollectorRegistry())
        self.certificate.trust_clients(folder / "clients/ca.crt")
        limits, context = limits or ConnectionLimits(10, 1, "Kafka"), self.certificate.login_context
        tasks = Supervisor(structlog.get_logger())
        self.port = listener.ClientPort("127.0.0.1:0", tasks, Greeter, context, limits, setting="kafka_listen")
        self.port.serve()
        self.push_async_callback(self.port.stop)

    async def connect(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port.number, ssl=self.context)
        self.callback(lambda: writer.transport.abort())  # A writer without references would close the connection.
        assert await reader.readexactly(1) == b"!"
        return reader


@on_both_loops
def test_removing_a_ca_closes_the_connections_of_its_clients(run, tmp_path, monkeypatch):
    monkeypatch.setattr(listener, "CERTIFICATES_CHECKED_S", 0.01)

    async def main():
        async with Port(tmp_path) as port, asyncio.timeout(10):
            reader = await port.connect()
            create_authority(tmp_path / "other", "other", 10)
            (tmp_path / "other/ca.crt").replace(tmp_path / "clients/ca.crt")
            port.certificate.reload()
            with suppress(ConnectionError):
                assert await reader.read() == b""

    run(main())


@on_both_loops
def test_a_tls_connection_counts_towards_the_limit_of_its_host(run, tmp_path):
    async def main():
        async with Port(tmp_path) as port, asyncio.timeout(10):
            await port.connect()
            with pytest.raises(ConnectionError):
                await port.connect()

    run(main())


@on_both_loops
def test_by_default_tls_connections_may_use_all_but_the_last_open_files(run, tmp_path, monkeypatch):
    async def main():
        # Each connection takes two files here, because the client is in the same process.
        files_max = len(os.listdir("/proc/self/fd")) + 100
        monkeypatch.setattr(listener, "CONNECTIONS_MAX", 2)
        monkeypatch.setattr(resource, "getrlimit", lambda _: (files_max, files_max))
        settings = SimpleNamespace(kafka_listen=":9092", pulsar_listen="", pulsar_relay_listen="")
        limits, admitted = listener.connection_limits("Kafka", 0, settings), []
        async with Port(tmp_path, limits) as port, asyncio.timeout(30):
            with suppress(ConnectionError):
                while len(admitted) < 100:
                    admitted.append(await port.connect())
            assert 10 < len(admitted) < 100
            assert "limit on open files" in limits.notices(asyncio.get_running_loop().time())[0]

    run(main())
