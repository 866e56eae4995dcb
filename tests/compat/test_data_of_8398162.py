"""The data that commit 8398162 stored opens whole. `tests/data/README.md` describes the archive."""

import tarfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from magnetar.client import EARLIEST
from magnetar.client.sync import Client, connect
from magnetar.client.testing import standalone
from testing.archives import unpack
from testing.released_version import COMPAT_DATA

CUSTOMERS = 20
SHOP_SEQUENCE = 5000
"""Of the last message that the producer `shop` sent."""


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    with tarfile.open(COMPAT_DATA / "standalone-8398162.tar.gz") as archive:
        unpack(archive, tmp_path)
    return tmp_path / "data"


@pytest.fixture
def client(data_dir: Path) -> Iterator[Client]:
    with standalone(data_dir=data_dir) as address, connect(address) as client:
        yield client


def test_every_message_is_there_with_its_key_and_each_key_in_order(client: Client) -> None:
    orders = defaultdict(list)
    with client.reader("orders", start=EARLIEST) as reader:
        for _ in range(1001):
            message = reader.receive(timeout=10)
            orders[message.key].append(bytes(message.payload).decode())
    expected = {f"customer-{n}": [f"order {order}" for order in range(n, 1000, CUSTOMERS)] for n in range(CUSTOMERS)}
    expected["customer-1"].append("numbered")
    assert orders == expected


def test_subscriptions_go_on_where_they_were(client: Client) -> None:
    with client.stream_consumer("orders", subscription="audit") as consumer:
        left = [consumer.receive(timeout=10) for _ in range(501)]
    assert {message.id.shard for message in left} == {2}
    assert [message.id.offset for message in left] == list(range(501))
    with client.queue_consumer("orders", subscription="work") as queue:
        jobs = [queue.receive(timeout=10) for _ in range(500)]
        for job in jobs:
            queue.ack(job)
    assert all(job.id.offset % 2 for job in jobs)
    assert len({job.id for job in jobs}) == 500
    assert client.admin.subscriptions.describe("orders", "work").backlog_messages == 0


def test_text_and_properties_are_what_was_sent_and_the_topic_takes_more(client: Client) -> None:
    with client.producer("plain") as producer:
        producer.send(b"more")
    with client.reader("plain", start=EARLIEST) as reader:
        first, second = (reader.receive(timeout=10) for _ in range(2))
    assert (bytes(first.payload).decode(), dict(first.properties)) == ("Grüße", {"ort": "Zürich"})
    assert (bytes(second.payload), second.id.offset) == (b"more", 1)


def test_what_a_named_producer_had_stored_is_not_stored_again(client: Client) -> None:
    def stored() -> int:
        return sum(shard.end_offset for shard in client.admin.topics.describe("orders").shards)

    with client.producer("orders", name="shop") as shop:
        shop.send(b"numbered", key="customer-1", sequence=SHOP_SEQUENCE)
        assert stored() == 1001
        shop.send(b"more", key="customer-1", sequence=SHOP_SEQUENCE + 1)
        assert stored() == 1002
