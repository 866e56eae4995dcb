"""Every way of creating a subscription has the same defaults."""

import asyncio
import inspect
import subprocess
import sys

from magnetar.client import Backoff, Client, DeadLetter, connect, sync
from magnetar.client.app import shared
from magnetar.gateway.core import leased_queue
from magnetar.integrations.taskiq import MagnetarBroker
from testing.forked_server import ForkedServer
from testing.forked_standalone import standalone
from testing.gateway_world import gateway_for, ok

TOPIC = "jobs"
BACKOFF = Backoff(5, 600)


def create_with_blocking_tools(server):
    with sync.connect(server) as client:
        with client.queue_consumer(TOPIC, subscription="sync-queue"):
            client.admin.subscriptions.create(TOPIC, "sync-admin")
        with client.stream_consumer(TOPIC, subscription="sync-stream"):
            pass
        # Django's workers and tasks declare their consumers with the shared client.
        with shared(server).queue_consumer(TOPIC, subscription="shared")._new_queue(client):
            pass
    for command in (f"subscriptions create {TOPIC} cli-create", f"consume {TOPIC} -g cli-consume -e"):
        with ForkedServer([*command.split(), "--server", server]) as process:
            assert process.wait(60) == 0


async def test_every_new_subscription_starts_at_the_oldest_unfinished_message(capfd):
    with standalone() as server:
        async with connect(server) as client, client.producer(TOPIC) as producer:
            await producer.send(b"finished")
            await client.admin.subscriptions.create(TOPIC, "former", start="latest")
            await producer.send(b"waiting")

            async with (
                client.queue_consumer(TOPIC, subscription="queue"),
                client.stream_consumer(TOPIC, subscription="stream"),
            ):
                await client.admin.subscriptions.create(TOPIC, "admin")
            await client.admin.definitions.apply({"topics": {TOPIC: {"subscriptions": {"file": {}}}}})
            await asyncio.to_thread(create_with_blocking_tools, server)
            async with gateway_for(server, TOPIC) as gateway:
                ok(await gateway.on_queue("create", subscription="http-create"))  # As the Celery transport does.
                await gateway.pull(subscription="http-pull")
                (await gateway.subscribe(subscription="grpc")).cancel()
            tasks = MagnetarBroker(server, topic=TOPIC)
            await tasks.startup()
            await tasks.shutdown()

            backlogs = {one.subscription: one.backlog_messages for one in await client.admin.subscriptions.list(TOPIC)}
    assert backlogs.pop("cli-consume") == 0
    assert [line for line in capfd.readouterr().out.splitlines() if line in ("finished", "waiting")] == ["waiting"]
    assert backlogs == dict.fromkeys(backlogs, 1)
    assert len(backlogs) == 14


def defaults_of(function):
    return {name: parameter.default for name, parameter in inspect.signature(function).parameters.items()}


def test_every_queue_consumer_has_the_same_delivery_defaults():
    for name in "queue_consumer", "stream_consumer", "periodic":
        assert defaults_of(getattr(sync.Client, name)) == defaults_of(getattr(Client, name))
    wanted = {"redelivery": BACKOFF, "dead_letter": None, "ack_timeout": None, "key_ordered": None}
    assert wanted.items() <= defaults_of(Client.queue_consumer).items()
    assert (defaults_of(MagnetarBroker)["dead_letter"], defaults_of(MagnetarBroker)["ack_timeout"]) == (None, None)

    # The gateway also serves Celery.
    assert (leased_queue._BACKOFF, leased_queue.QueueOptions()[:2]) == (BACKOFF, (0, None))

    # Django's workers declare their consumers with the shared client, which connects only when it runs them.
    declared = shared("127.0.0.1:1").queue_consumer("jobs", subscription="s", dead_letter=DeadLetter())
    assert declared._options.keys() & wanted.keys() == {"dead_letter"}
    program = "from magnetar.integrations.django.tasks import OPTIONS; print(OPTIONS['RETRY_DELAY'])"
    assert float(subprocess.check_output([sys.executable, "-c", program])) == BACKOFF.first
