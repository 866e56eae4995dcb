"""The transport as kombu uses it, in this process."""

import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from celery.worker.state import revoked
from celery_transport.world import PATIENCE_S, World, until
from gateway.test_processes import addresses_of, standalone
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from magnetar.client import EARLIEST, LATEST
from magnetar.client.sync import connect
from magnetar.integrations.celery import GatewayUnavailable, Refused, _gateways, _revocations
from magnetar.integrations.celery._gateways import Gateways
from magnetar.integrations.celery._settings import settings_of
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
        with pytest.raises(Refused, match=r"compression.*5"):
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


@pytest.mark.parametrize("error", [KeyError("id"), GatewayUnavailable("down"), SystemExit()], ids=repr)
def test_only_a_message_that_crashes_its_consumer_uses_up_an_attempt(url, client, namespace, error):
    def crash(_):
        raise error

    options = {"max_deliveries": 1, "lease_timeout": 600}
    with Connection(url, transport_options=options) as connection:
        for body in ("malformed", "prefetched"):
            send(connection, body)
        with connection.Consumer([JOBS], on_message=crash), pytest.raises(type(error)):
            connection.drain_events(timeout=PATIENCE_S)
    left = ["prefetched"] if isinstance(error, KeyError) else ["malformed", "prefetched"]
    with Connection(url, transport_options=options) as connection, consuming(connection) as receive:
        assert sorted(receive().payload for _ in left) == left
        if isinstance(error, KeyError):
            with client.reader(f"{namespace}/jobs.celery.dead", start=EARLIEST) as reader:
                assert reader.receive(timeout=PATIENCE_S).payload == b"malformed"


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


def test_the_messages_of_a_busy_consumer_go_to_an_idle_one_without_using_up_an_attempt(url):
    options = {"max_deliveries": 1, "lease_timeout": 600}
    with Connection(url, transport_options=options) as busy, busy.clone() as idle, consuming(busy) as receive_busy:
        for body in "abc":
            send(busy, body)
        first = receive_busy().payload
        with consuming(idle) as receive:
            assert sorted([first, receive().payload, receive().payload]) == list("abc")


def test_old_revocations_are_read_only_for_an_old_task(tmp_path, url, monkeypatch):
    monkeypatch.setattr(_revocations, "LATER_TASKS_S", 0)
    monkeypatch.setattr(_revocations, "RECENT_S", 0)
    with World(tmp_path, url) as world, world.app.connection_for_read() as connection:
        old = world.send("work", "old", queue="old")
        old.revoke()
        next_second = int(time.time()) + 1
        until(lambda: time.time() > next_second)
        with consuming(connection, Queue("celery"), no_ack=True) as receive:
            world.send("work", "new")
            receive()
            assert not connection.connection.revocations._period.revoked_s
        with consuming(connection, Queue("old"), no_ack=True) as receive:
            assert receive().headers["id"] in revoked


FORKING = """
import os, sys, kombu, magnetar.integrations.celery

connection = kombu.Connection(sys.argv[1])
queue = connection.SimpleQueue("jobs")
queue.put("held")
queue.get(timeout=60)
waker = connection.connection.waker
if os.fork() == 0:
    assert connection.connection.waker is not waker  # The child would take the signals that are meant for the parent.
    queue.put("from the child")
    connection.close()
    sys.exit()
assert os.wait()[1] == 0
print(queue.get(timeout=60).payload, queue.queue.get())
"""


def test_a_forked_process_sends_and_closes_without_disturbing_its_parent(url):
    ran = subprocess.run([sys.executable, "-c", FORKING, url], capture_output=True, text=True, timeout=PATIENCE_S)
    assert ran.stdout == "from the child None\n", ran.stderr


UNDER_GEVENT = """
import gevent.monkey
gevent.monkey.patch_all()
import sys, time, kombu, magnetar.integrations.celery

def on_message(message):
    clocks.append(gevent.get_hub().loop.now())
    gevent.monkey.get_original("time", "sleep")(0.2)

clocks = []
with kombu.Connection(sys.argv[1]) as connection, connection.Consumer([kombu.Queue("jobs")], on_message=on_message):
    time.sleep(0.2)
    while len(clocks) < 3:
        connection.drain_events(timeout=60)
print([later - earlier > 0.1 for earlier, later in zip(clocks, clocks[1:])])
"""


def test_the_clock_of_gevents_timers_is_current_for_each_message(url):
    with Connection(url) as connection:
        for body in "abc":
            send(connection, body)
    ran = subprocess.run([sys.executable, "-c", UNDER_GEVENT, url], capture_output=True, text=True, timeout=PATIENCE_S)
    assert ran.stdout == "[True, True]\n", ran.stderr


def test_a_declaration_counts_the_messages_only_for_a_caller_that_gets_the_number(url, monkeypatch):
    paths, counts, get = [], [], Gateways.get
    monkeypatch.setattr(Gateways, "get", lambda self, path: paths.append(path) or get(self, path))
    with Connection(url) as connection:
        send(connection, "one")
        connection.Consumer([JOBS])
        assert not any("backlog" in path for path in paths)
        connection.Consumer([Queue("jobs", on_declared=lambda name, messages, consumers: counts.append(messages))])
        assert counts == [JOBS(connection).queue_declare().message_count] == [1]


def test_a_monitor_receives_events(tmp_path, url):
    with World(tmp_path, url, task_send_sent_event=True) as world, world.app.connection_for_read() as connection:
        events = []
        receiver = world.app.events.Receiver(connection, handlers={"task-sent": events.append})
        with receiver.consumer_context(wakeup=False) as (own, _, _):
            sent = world.send("work", "watched")
            own.drain_events(timeout=PATIENCE_S)
        assert [event["uuid"] for event in events] == [sent.id]


def test_any_gateway_that_responds_is_used(url, namespace):
    dead = f"magnetar://127.0.0.1:{free_port()}/{namespace}"
    for urls in f"{dead};{url}", f"{url};{dead}":
        with Connection(urls) as connection, consuming(connection, no_ack=True) as receive:
            send(connection, "job")
            assert receive().payload == "job"
    with Connection(dead) as connection, pytest.raises(OperationalError, match="no gateway has completed"):
        connection.ensure_connection(max_retries=0)


@contextmanager
def failing(namespace, *, hangs, status=404):
    """Provides the URL of a server that seems ready, and then hangs or responds as a proxy without a route does."""
    finished = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            if self.path == "/readyz" or (hangs and "/create" in self.path):
                self.send_response(204)
                self.end_headers()
            elif hangs:
                finished.wait()
            else:
                self.send_error(status)

        do_POST = do_GET

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"magnetar://127.0.0.1:{server.server_port}/{namespace}"
        finally:
            finished.set()
            server.shutdown()


def test_the_404_of_a_proxy_is_an_outage_and_not_a_missing_queue(namespace):
    with failing(namespace, hangs=False) as proxy, Connection(proxy) as connection:
        for operation in JOBS(connection).purge, lambda: connection.default_channel.basic_get("jobs"):
            with pytest.raises(GatewayUnavailable, match="404"):
                operation()


def test_the_size_limit_of_a_proxy_is_named(namespace):
    with (
        failing(namespace, hangs=False, status=413) as proxy,
        Connection(proxy) as connection,
        pytest.raises(Refused, match="too large for a proxy"),
    ):
        send(connection, "job")


@pytest.mark.parametrize("hangs", [False, True])
def test_a_publish_soon_leaves_a_failing_gateway_for_the_next(url, namespace, monkeypatch, hangs):
    monkeypatch.setattr(_gateways, "FAILOVER_S", 0.2)
    with failing(namespace, hangs=hangs) as first, Connection(f"{first};{url}") as connection:
        monkeypatch.setitem(_gateways._preferred, settings_of(connection).gateways, 0)
        began_s = time.monotonic()
        connection.Producer().publish("job", routing_key="jobs")
        assert time.monotonic() - began_s < _gateways.RESPONSE_S
        with consuming(connection, no_ack=True) as receive:
            assert receive().payload == "job"


def test_the_timeout_of_a_publish_is_honored(namespace):
    with failing(namespace, hangs=True) as hung, Connection(hung) as connection:
        began_s = time.monotonic()
        with pytest.raises(GatewayUnavailable, match="timed out"):
            connection.Producer().publish("job", routing_key="jobs", timeout=0.1)
        assert time.monotonic() - began_s < _gateways.RESPONSE_S


@pytest.mark.parametrize(
    ("url", "options", "problem"),
    [
        ("magnetar://localhost:1/0", {}, "TENANT/NAMESPACE"),
        ("magnetar://localhost:1/a/b;magnetar://localhost:2/a/c", {}, "differ"),
        ("magnetar://localhost:1", {"lease_timeout": "1m"}, "lease_timeout"),
        ("magnetar://localhost:1", {"socket_timeout": -1}, "socket_timeout"),
        ("magnetar://localhost:1", {"priority_steps": []}, "priority_steps"),
    ],
)
def test_a_wrong_setting_is_refused_at_once(url, options, problem):
    with pytest.raises(Refused, match=problem):
        Connection(url, transport_options=options).connect()


def test_an_option_of_redis_that_separates_or_orders_queues_gets_one_warning(url, caplog):
    options = {"global_keyprefix": "staging", "queue_order_strategy": "priority", "visibility_timeout": 3600}
    for _ in range(2):
        with Connection(url, transport_options=options) as connection:
            connection.connect()
    warnings = [record.getMessage() for record in caplog.records if record.name == "magnetar.celery"]
    assert [warning.split()[3] for warning in warnings] == ["global_keyprefix", "queue_order_strategy"]


@pytest.mark.parametrize("pool", [None, pytest.param("gevent", marks=pytest.mark.long)])
def test_the_grants_of_the_manual_suffice_over_tls(tmp_path, pool):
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
            if pool:
                world.start("one", pool)
                assert world.app.control.ping(timeout=PATIENCE_S, limit=1)
            else:
                with world.app.connection_for_read() as connection:
                    assert Queue("celery")(connection).get() is None  # This creates the queue.
            with Connection(f"magnetars://:{tokens['b']}@{host}/shop/tasks?ssl_ca_certs={ca}") as sender:
                world.send("work", "secret", connection=sender, producer=sender.Producer())
                world.app.control.revoke("some id", connection=sender)
                world.send("work", "unimportant", priority=9, connection=sender, producer=sender.Producer())
                with pytest.raises(Refused, match="`consume` on `shop/tasks/__routes`"):
                    sender.Producer().publish("routed", exchange="media", routing_key="news")
                with pytest.raises(Refused, match="permission"), consuming(sender, Queue("celery")) as receive:
                    receive()
                with pytest.raises(Refused, match=r"start a worker for it first.*shop/tasks/jobs"):
                    send(sender, "early")
            with pytest.raises(Refused, match="magnetars://"):
                send(Connection(f"magnetar://{host}/shop/tasks"), "plain")
            if pool:
                world.until_done("secret", "unimportant")
                world.stop("one")
                assert "Traceback" not in world.log("one")
            else:
                with world.app.connection_for_read() as own, consuming(own, Queue("celery"), no_ack=True) as receive:
                    assert sorted(receive().payload[0] for _ in range(2)) == [["secret"], ["unimportant"]]
            assert world.backlog() == 0
