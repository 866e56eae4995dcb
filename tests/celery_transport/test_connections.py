"""The transport as kombu uses it, in this process."""

from __future__ import annotations

import subprocess
import sys
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery_transport.world import PATIENCE_S, World, until
from gateway.test_processes import addresses_of, standalone
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from magnetar.client import EARLIEST, LATEST
from magnetar.client.sync import connect
from magnetar.integrations.celery import GatewayUnavailable, Refused
from magnetar.integrations.celery._gateways import Gateways
from testing.ports import free_port

JOBS = Queue("jobs")


def send(connection, body, queue=JOBS, **options):
    connection.Producer().publish(body, routing_key=queue.name, declare=[queue], **options)


@contextmanager
def consuming(connection, *queues, **options):
    """Provides a function that returns the next message."""
    messages = []

    def receive():
        connection.drain_events(timeout=PATIENCE_S)
        return messages.pop()

    with connection.Consumer(list(queues or [JOBS]), on_message=messages.append, **options):
        yield receive


def test_a_body_is_stored_raw_and_arrives_unchanged_up_to_the_limit(url, client, namespace):
    bodies = [b"", b"\xff\0", '"ü\u2028\n'.encode(), b"\0" * 5_000_000]
    headers = {"when": datetime(2027, 1, 1, tzinfo=UTC), "text": "ü\n"}
    with Connection(url) as connection:
        for body in bodies:
            send(connection, body, content_type="application/data", headers=headers, correlation_id="7")
        with pytest.raises(Refused, match="5"):
            send(connection, b"\0" * (5 << 20), content_type="application/data", retry=True)
        with client.reader(f"{namespace}/jobs", start=EARLIEST, stop=LATEST) as reader:
            assert [message.payload for message in reader] == bodies
        with consuming(connection) as receive:
            messages = [receive() for _ in bodies]
        assert [message.body for message in messages] == bodies
        assert (messages[0].headers, messages[0].properties["correlation_id"]) == (headers, "7")


@pytest.mark.parametrize("delay_s", [0, 600])
def test_a_publish_whose_response_was_lost_is_stored_once(url, monkeypatch, delay_s):
    publish, losses = Gateways.publish, [GatewayUnavailable("lost")]

    def lose_response(*arguments, **query):
        publish(*arguments, **query)
        if losses:
            raise losses.pop()

    monkeypatch.setattr(Gateways, "publish", lose_response)
    eta = (datetime.now(UTC) + timedelta(seconds=delay_s)).replace(tzinfo=None).isoformat()
    with Connection(url) as connection:
        for _ in range(2):
            send(connection, "job", headers={"id": "the same", "eta": eta}, retry=True)
        assert not losses
        assert JOBS(connection).queue_declare(passive=True).message_count == (0 if delay_s else 2)
        assert JOBS(connection).purge() == 2


def test_an_urgent_message_overtakes_a_backlog_and_queues_take_turns(url):
    other = Queue("other")
    with Connection(url, transport_options={"priority_steps": [0, 5]}) as connection:
        for _ in range(20):
            send(connection, "jobs", priority=9)
            send(connection, "other", other, priority=9)
        with consuming(connection, JOBS, other, prefetch_count=1) as receive:
            bodies = []
            for number in range(30):
                message = receive()
                bodies.append(message.payload)
                if number == 9:
                    send(connection, "urgent", priority=1)
                message.ack()
    assert "urgent" in bodies  # Without its priority, it would be the last of 41.
    assert min(bodies.count("jobs"), bodies.count("other")) >= 10


def test_closing_sends_acknowledgements_releases_the_rest_and_leaves_no_thread(url):
    before = set(threading.enumerate())
    options = {"max_deliveries": 1, "lease_timeout": 600}
    with Connection(url, transport_options=options) as connection:
        for body in "abc":
            send(connection, body)
        with consuming(connection, JOBS, Queue("all", Exchange("all", type="fanout"))) as receive:
            receive().ack()
            receive()
    with Connection(url, transport_options=options) as connection, consuming(connection) as receive:
        assert sorted((one.payload, one.delivery_info["redelivered"]) for one in (receive(), receive())) == [
            ("b", True),
            ("c", True),
        ]
    until(lambda: set(threading.enumerate()) <= before, 5)  # Sooner than a pull would end by itself.


def test_a_message_that_is_rejected_or_requeued_too_often_becomes_a_dead_letter(url, client, namespace):
    with Connection(url, transport_options={"max_deliveries": 2}) as connection, consuming(connection) as receive:
        send(connection, "rejected")
        receive().reject()
        send(connection, "requeued")
        receive().requeue()
        receive().requeue()
        with client.reader(f"{namespace}/jobs.celery.dead", start=EARLIEST) as reader:
            assert {reader.receive(PATIENCE_S).payload for _ in range(2)} == {b"rejected", b"requeued"}
        client.admin.topics.redrive(f"{namespace}/jobs.celery.dead")
        assert {receive().payload for _ in range(2)} == {"rejected", "requeued"}


FORKING = """
import os, sys, kombu, magnetar.integrations.celery

connection = kombu.Connection(sys.argv[1])
queue = connection.SimpleQueue("jobs")
queue.put("held")
queue.get(timeout=60)
if os.fork() == 0:
    queue.put("from the child")
    connection.close()
    sys.exit()
assert os.wait()[1] == 0
print(queue.get(timeout=60).payload, queue.queue.get())
"""


def test_a_forked_process_sends_and_closes_without_disturbing_its_parent(url):
    ran = subprocess.run([sys.executable, "-c", FORKING, url], capture_output=True, text=True, timeout=PATIENCE_S)
    assert ran.stdout == "from the child None\n", ran.stderr


def test_any_gateway_that_responds_is_used(url, namespace):
    dead = f"magnetar://127.0.0.1:{free_port()}/{namespace}"
    for urls in f"{dead};{url}", f"{url};{dead}":
        with Connection(urls) as connection, consuming(connection, no_ack=True) as receive:
            send(connection, "job")
            assert receive().payload == "job"
    with Connection(dead) as connection, pytest.raises(OperationalError, match="no gateway has completed"):
        connection.ensure_connection(max_retries=0)


@pytest.mark.parametrize(
    ("url", "options", "problem"),
    [
        ("magnetar://localhost:1/0", {}, "TENANT/NAMESPACE"),
        ("magnetar://localhost:1/a/b;magnetar://localhost:2/a/c", {}, "differ"),
        ("magnetar://localhost:1", {"lease_timeout": "60"}, "lease_timeout"),
        ("magnetar://localhost:1", {"priority_steps": []}, "priority_steps"),
    ],
)
def test_a_wrong_setting_is_refused_at_once(url, options, problem):
    with pytest.raises(Refused, match=problem):
        Connection(url, transport_options=options).connect()


def test_the_grants_of_the_manual_suffice_over_tls(tmp_path):
    options = "--secure", "--gateway-port", 0, "--no-console", "--output", "json"
    with standalone(tmp_path / "server", *options) as process:
        addresses, ready = addresses_of(process)
        with connect(context=Path(ready["context"])) as client:
            tokens = {name: client.admin.access.tokens.create(name, expires=timedelta(1)).secret for name in "ab"}
            client.admin.access.grant("token:a", "shop/tasks/*", ["produce", "consume"])
            client.admin.access.grant("token:a", "shop/tasks/__*", ["admin"])
            client.admin.access.grant("token:b", "shop/tasks/*", ["produce"])
        (tmp_path / "token").write_text(tokens["a"] + "\n")
        host, ca = addresses.http.removeprefix("https://"), str(Path(ready["context"]).with_name("ca.crt"))
        options = {"token_file": str(tmp_path / "token")}
        with World(tmp_path, f"magnetars://{host}/shop/tasks", options, broker_use_ssl={"ca_certs": ca}) as world:
            world.start("one", "gevent")
            assert world.app.control.ping(timeout=PATIENCE_S, limit=1)
            with Connection(f"magnetars://:{tokens['b']}@{host}/shop/tasks?ssl_ca_certs={ca}") as sender:
                world.send("work", "secret", connection=sender, producer=sender.Producer())
                world.app.control.revoke("some id", connection=sender)
                with pytest.raises(Refused, match="permission"), consuming(sender, Queue("celery")) as receive:
                    receive()
            world.until_done("secret")
            world.stop("one")
            assert world.backlog() == 0
            assert "Traceback" not in world.log("one")
