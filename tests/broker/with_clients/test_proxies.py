"""Clients work through a gRPC ingress, and errors name the cause when a proxy or a link holds a message up."""

import random
import subprocess
from contextlib import contextmanager

import pytest

from magnetar.client import EARLIEST, MagnetarError, connect
from testing import delaying_proxy
from testing.hidden_brokers import network as network
from testing.ports import free_port

LARGE = random.Random(1).randbytes(2_000_000)


async def failure_of_a_large_message(port):
    async with connect(f"127.0.0.1:{port}") as client:
        async with client.producer("t") as producer:
            await producer.send(b"small")
        with pytest.raises(MagnetarError) as caught:
            async with client.producer("t", timeout=2) as producer:
                await producer.send(LARGE)
    return str(caught.value)


@pytest.mark.slow
async def test_a_timeout_on_a_narrow_link_does_not_blame_the_bookies(broker, monkeypatch):
    monkeypatch.setattr(delaying_proxy, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(delaying_proxy, "CHUNKS_MAX", 1)
    async with delaying_proxy.DelayingProxy(broker.port, 0.04) as link:
        error = await failure_of_a_large_message(link.port)
    assert "raise the timeout if the link is slow" in error
    assert "bookies" not in error


@contextmanager
def nginx(tmp_path, *brokers):
    port, folders = free_port(), ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (tmp_path / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off; {" ".join(f"{name}_temp_path {name};" for name in folders)}
            upstream brokers {{ {" ".join(f"server {one.address};" for one in brokers)} }}
            server {{ listen 127.0.0.1:{port} http2; location / {{ grpc_pass brokers; }} }}
        }}""")
    with subprocess.Popen(["/usr/sbin/nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            yield port
        finally:
            process.kill()


@pytest.mark.system
async def test_the_size_limit_of_nginx_is_named(broker, tmp_path):
    with nginx(tmp_path, broker) as port:
        assert "client_max_body_size" in await failure_of_a_large_message(port)


@pytest.mark.system
async def test_each_call_may_reach_another_broker_behind_an_ingress(cluster, network, tmp_path):
    brokers = [await cluster.start_broker(name) for name in "abc"]
    network.hide(*(one.address for one in brokers))
    keys = [str(number) for number in range(40)]
    with nginx(tmp_path, *brokers) as port:
        async with connect(f"127.0.0.1:{port}") as client:
            await client.admin.topics.create("t", shards=6)
            async with client.producer("t") as producer, client.transaction() as transaction:
                transaction.send_many(producer, [key.encode() for key in keys], keys)
            async with client.stream_consumer("t", subscription="s", start=EARLIEST) as consumer:
                assert {(await consumer.receive()).payload.decode() for _ in keys} == set(keys)
