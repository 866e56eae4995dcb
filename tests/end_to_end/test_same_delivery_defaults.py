"""Every way of consuming a queue has the same delays, and gives up on no message by default."""

import inspect

from magnetar.client import Backoff, Client, DeadLetter, sync
from magnetar.client.app import shared
from magnetar.gateway.core import leased_queue
from magnetar.integrations.taskiq import MagnetarBroker

BACKOFF = Backoff(5, 600)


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
