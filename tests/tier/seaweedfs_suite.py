"""Tiered storage on a real SeaweedFS, which lists folder by folder. Run it with `make suite NAME=seaweedfs`."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from magnetar.archive import list_topics, open_topic
from magnetar.tier.location import open_store
from testing.minio_server import BUCKET, KEY_ID, REGION, SECRET, START_S, client_environment
from testing.ports import free_ports
from testing.tier_world import tiered_cluster

PORTS = [f"{part}.{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("port", "port.grpc")]


@pytest.fixture
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, ports = tmp_path_factory.mktemp("weed"), free_ports(len(PORTS))
    users = [{"name": "broker", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}]}, {"name": "anonymous"}]
    (folder / "s3.json").write_text(json.dumps({"identities": [{**one, "actions": ["Admin"]} for one in users]}))
    command = [
        "setpriv", "--pdeathsig", "KILL", "weed", "-logtostderr", "server", "-dir=.", "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=16",
        "-volume.max=30", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0",
        *(f"-{name}={port}" for name, port in zip(PORTS, ports, strict=True)),
    ]  # fmt: skip
    url = f"http://127.0.0.1:{ports[0]}"
    with client_environment(url), subprocess.Popen(command, cwd=folder) as process:
        try:
            deadline = time.monotonic() + START_S
            while not create_bucket(url):
                assert process.poll() is None
                assert time.monotonic() < deadline, "SeaweedFS did not start"
                time.sleep(0.5)
            yield url
        finally:
            process.kill()
            for port in ports:
                for socket in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    socket.unlink()


def create_bucket(url: str) -> bool:
    with suppress(httpx.HTTPError), httpx.Client(base_url=url, timeout=START_S, trust_env=False) as http:
        http.put(BUCKET)
        for number in range(4):  # One of the first conditional writes takes many seconds.
            http.put(f"{BUCKET}/first/{number}", content=b"x", headers={"If-None-Match": "*"}).raise_for_status()
        return True
    return False


@pytest.mark.timeout(300)
async def test_topics_with_similar_names_are_archived_and_swept(endpoint: str, tmp_path: Path) -> None:
    url, options = f"s3://{BUCKET}/streams", {"endpoint": endpoint, "region": REGION, "allow_http": True}
    async with tiered_cluster(tmp_path, with_store=False) as cluster:
        await cluster.new_broker(open_store=open_store, keep_deleted_s=0)
        admin = cluster.client.admin

        async def archive(topic: str, payload: bytes) -> None:
            async with cluster.client.producer(topic) as producer:
                await producer.send(payload)
            await admin.tier.offload(topic, wait=True)

        await admin.tier.set(url, **options)
        for topic in ("sales", "sales-eu", "sales.us"):
            await archive(topic, b"old")
        for topic in ("sales", "sales.us"):
            await admin.topics.delete(topic)
        await archive("sales", b"new")
        await cluster.sweep()
        await cluster.sweep()
        assert [one.topic for one in list_topics(url, **options)] == ["public/default/sales", "public/default/sales-eu"]
        for topic, payload in (("sales", b"new"), ("sales-eu", b"old")):
            assert open_topic(url, topic, **options).to_arrow().read_all()["payload"].to_pylist() == [payload]
            assert not (await admin.tier.verify(topic)).problems
