"""Bindings that other services have declared, and priorities, with default settings."""

import itertools
import time

import pytest
from celery_transport.test_connections import JOBS, consuming, send
from celery_transport.world import World, until
from kombu import Connection, Exchange, Queue

from magnetar.client import EARLIEST, LATEST
from magnetar.integrations.celery import Refused, _route_store
from magnetar.integrations.celery._gateways import Gateways


@pytest.fixture
def service(url):
    """Returns connections that share no routes. A process keeps them for each list of gateways."""
    counts = itertools.count(1)
    return lambda: Connection(";".join([url] * next(counts)))


@pytest.fixture
def paths(monkeypatch):
    """The paths of this process's requests."""
    paths, exchange = [], Gateways._exchange
    monkeypatch.setattr(Gateways, "_exchange", lambda self, *own: paths.append(own[0].path) or exchange(self, *own))
    return paths


def payloads(client, topic):
    with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [message.payload.decode() for message in reader]


def topics(client, namespace):
    return {one.rpartition("/")[2] for one in client.admin.topics.list(namespace)}


@pytest.mark.parametrize(("kind", "key"), [("direct", "order.paid"), ("topic", "order.#")])
def test_a_sender_follows_each_change_that_another_service_has_made(service, client, namespace, kind, key):
    events = Exchange("events", kind)
    with service() as sender, service() as owner:

        def publish(body):
            sender.Producer().publish(body, exchange="events", routing_key="order.paid")

        with pytest.raises(Refused, match="no queue is bound"):
            publish("early")
        Queue("billing", events, "order.paid")(owner).declare()
        Queue("other", events, "order")(owner).declare()
        publish("before")
        with consuming(owner, audit := Queue("audit", events, key)(owner)) as receive:
            publish("bound")
            assert receive().payload == "bound"
        audit.unbind_from(events, key)
        publish("unbound")
        audit.declare()
        publish("bound again")
        audit.delete()
        publish("deleted")
    assert payloads(client, f"{namespace}/billing") == ["before", "bound", "unbound", "bound again", "deleted"]
    assert payloads(client, f"{namespace}/audit") == ["bound", "bound again"]
    assert payloads(client, f"{namespace}/other") == []


def test_a_binding_does_not_revive_a_deleted_topic_and_outlasts_deleted_routes(service, client, namespace, monkeypatch):
    monkeypatch.setattr(_route_store, "EXISTS_S", 0)
    queues = [Queue(name, Exchange("events", "topic"), "#") for name in ("kept", "retired")]
    with service() as sender:
        with service() as owner:
            owner.Consumer(queues)
        sender.Producer().publish("first", exchange="events", routing_key="a")
        client.admin.topics.delete(f"{namespace}/retired")
        sender.Producer().publish("second", exchange="events", routing_key="a")
        assert "retired" not in topics(client, namespace)
        client.admin.topics.delete(f"{namespace}/__routes")
        with service() as owner:
            owner.Consumer(queues[1:])
        time.sleep(_route_store.FRESH_S)  # A consumer waits for this only when it begins to consume.
        sender.Producer().publish("third", exchange="events", routing_key="a")
    assert payloads(client, f"{namespace}/kept") == ["first", "second"]
    assert payloads(client, f"{namespace}/retired") == ["third"]


def test_declaring_again_stores_nothing_and_senders_do_not_read_for_each_message(service, client, namespace, paths):
    queue = Queue("audit", Exchange("events", "topic"), "#")
    for _ in range(3):
        with service() as connection, consuming(connection, queue):
            pass
    assert len(payloads(client, f"{namespace}/__routes")) == 2
    assert client.admin.topics.policy(f"{namespace}/__routes").sources["retention"] == "topic"
    paths.clear()
    with service() as sender:
        began_s = time.monotonic()
        for _ in range(50):
            sender.Producer().publish("event", exchange="events", routing_key="a")
    assert sum("__routes" in path for path in paths) <= 1 + (time.monotonic() - began_s) / _route_store.FRESH_S


def test_without_priorities_a_sender_reads_no_routes_and_a_worker_pulls_one_topic(
    tmp_path, url, client, namespace, paths
):
    with World(tmp_path, url) as world, world.app.connection_for_read() as connection:
        for _ in range(2):
            world.send("work", "usual")
        assert [path.partition("?")[0].rpartition("/")[2] for path in paths] == [
            "readyz",
            "create",
            "messages",
            "messages",
        ]
        with consuming(connection, world.app.amqp.queues["celery"]) as receive:
            receive().ack()
    assert {path.split("/")[5] for path in paths if "/pull?" in path} == {"celery"}
    assert {path.split("/")[5] for path in paths if "/events?" in path} <= {"__revoked"}
    assert topics(client, namespace) == {"celery", "celery.celery.dead", "__revoked", "__routes"}


@pytest.mark.parametrize("is_declared", [False, True])
def test_messages_that_were_sent_before_the_first_consumer_keep_their_priorities(service, is_declared):
    queue = Queue("jobs", Exchange("jobs"), "jobs")
    with service() as sender, service() as receiver:
        if is_declared:
            queue(receiver).declare()
        for priority in [9, 0, 4, 1] if is_declared else [0, 9, 4, 1]:
            send(sender, priority, queue, priority=priority)
        assert [queue(receiver).get(no_ack=True).payload for _ in range(4)] == [0, 1, 4, 9]


def test_a_running_consumer_opens_the_levels_of_any_sender(service, url):
    with service() as receiver, consuming(receiver) as receive, service() as sender:
        send(sender, "default steps", priority=7)
        assert receive().payload == "default steps"
        with Connection(url, transport_options={"priority_steps": list(range(10))}) as other:
            send(other, "own steps", priority=1)
        assert receive().payload == "own steps"


def test_a_consumer_finds_the_levels_that_the_routes_lack(service, client, namespace):
    with service() as sender:
        send(sender, "unimportant", priority=9)
    client.admin.topics.delete(f"{namespace}/__routes")
    with service() as receiver, consuming(receiver) as receive:
        assert receive().payload == "unimportant"


def test_a_running_worker_opens_a_level_and_takes_the_urgent_task_first(tmp_path, url):
    with World(tmp_path, url, worker_prefetch_multiplier=1) as world:
        world.start("one", "threads", "-c", "1")
        world.send("gate", "running", priority=9)
        until(lambda: world.counts("start"))
        for number in range(20):
            world.send("work", f"newsletter {number}", priority=9)
        world.send("work", "urgent")
        (tmp_path / "open").touch()
        until(lambda: len(world.records("done")) == 21)
        assert "urgent" in [one.name for one in world.records("done")[:10]]


@pytest.mark.parametrize("has_history", [False, True])
def test_a_queue_keeps_one_level_until_its_consumers_follow_the_announcements(service, client, namespace, has_history):
    with client.queue_consumer(f"{namespace}/jobs", subscription="celery") as other, service() as sender:
        if has_history:
            send(sender, "usual")
            other.ack(other.receive(60))
            until(lambda: not JOBS(sender).queue_declare(passive=True).message_count)
        send(sender, "early", priority=9)
        assert other.receive(60).payload == b"early"
        with service() as receiver, consuming(receiver) as receive:
            time.sleep(_route_store.FRESH_S)
            send(sender, "late", priority=9)
            assert receive().payload == "late"
    assert payloads(client, f"{namespace}/jobs__p9") == ["late"]
