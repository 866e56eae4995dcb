"""The client of the last release works with this server, and so does the last one for Python 3.11 to 3.13."""

import os
import subprocess
import sys

import pytest

from magnetar.client.testing import standalone
from testing.released_version import RELEASED, released_environment

CLIENTS = {"0.5.0": "68524743", "0.6.0": RELEASED}

PROGRAM = """
import contextlib, sys
from pydantic import BaseModel
from magnetar.client import __version__
from magnetar.client.sync import EARLIEST, LATEST, DeadLetter, TopicNotFound, connect

class Order(BaseModel):
    id: int

def read(topic, **options):
    with client.reader(topic, stop=LATEST, **options) as reader:
        return list(reader)

with connect(sys.argv[1], timeout=60) as client:
    print(__version__)
    admin = client.admin
    with client.stream_consumer("orders", subscription="audit", start=EARLIEST, schema=Order) as stream:
        with client.producer("orders", schema=Order) as producer:
            first = producer.send(Order(id=1), key="a", idempotency_key="one")
            assert producer.send(Order(id=1), key="a", idempotency_key="one") == first
            admin.topics.split("orders")
            with contextlib.suppress(KeyError), client.transaction() as aborted:
                aborted.send(producer, Order(id=-1), key="a")
                raise KeyError
            with client.transaction() as transaction:
                transaction.send(producer, Order(id=2), key="a")
            assert producer.cancel(producer.send(Order(id=-2), key="a", deliver_after="1d"))
            producer.send(Order(id=3), key="a", deliver_after=0.1)
        received = [stream.receive(60) for _ in range(3)]
        stream.ack(received[-1]).result()
    print("stream", *(one.value.id for one in received))

    with client.queue_consumer("jobs", subscription="work", start=EARLIEST, dead_letter=DeadLetter(after=1)) as queue:
        with client.producer("jobs") as producer:
            producer.send_many([b"good", b"bad"])
        good, bad = queue.receive(60), queue.receive(60)
        queue.ack(good).result()
        queue.nack(bad)
        with client.reader("jobs.work.dead", start=EARLIEST, create=True) as dead:
            print("dead letter", dead.receive(60).payload.decode())

    admin.topics.create("prices")
    admin.topics.policy("prices", cleanup="compact", max_message_bytes="16MiB")
    with client.producer("prices") as producer:
        for key, size in ("tea", 1), ("rum", 2), ("tea", 9_000_000):
            producer.send(bytes(size), key=key)
    admin.topics.compact("prices", wait=True)
    print("compacted", *(f"{one.key}={len(one.payload)}" for one in read("prices")))

    try:
        read("missing")
    except TopicNotFound:
        print("missing")
"""


@pytest.mark.parametrize("version", CLIENTS)
def test_a_released_client_publishes_consumes_and_administers(version, tmp_path):
    environment = os.environ | released_environment(tmp_path, CLIENTS[version])
    with standalone() as server:
        printed = subprocess.check_output([sys.executable, "-P", "-c", PROGRAM, server], env=environment, text=True)
    assert printed.splitlines() == [
        version,
        "stream 1 2 3",
        "dead letter bad",
        "compacted rum=2 tea=9000000",
        "missing",
    ]
