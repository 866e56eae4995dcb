"""The operations of the HTTP API. Both the application and the OpenAPI document are built from this table."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from magnetar.gateway.http import handlers, parameters
from magnetar.gateway.http.exchange import Exchange
from magnetar.gateway.http.parameters import Parameter

TOPIC = "/v1/topics/{tenant}/{namespace}/{topic}"
SUBSCRIPTION = TOPIC + "/subscriptions/{subscription}"


class Route(NamedTuple):
    """An operation. The name of its handler is its name in the OpenAPI document and in the metrics."""

    method: str
    path: str
    handler: Callable[[Exchange, handlers.Values], Awaitable[None]]
    parameters: Sequence[Parameter] = ()
    summary: str = ""


ROUTES = (
    Route(
        "POST", f"{TOPIC}/messages", handlers.publish, parameters.PUBLISH,
        "Publishes the body as one message, or each line of a JSON Lines body. Responds when they are durable.",
    ),
    Route(
        "GET", f"{TOPIC}/messages", handlers.read, parameters.READ,
        "Reads stored messages without a subscription. Pass the returned position as `start` to continue.",
    ),
    Route(
        "GET", f"{TOPIC}/events", handlers.events, parameters.EVENTS,
        "Follows a topic as server-sent events. The data of each event is a `Message`, and its id is a position.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/pull", handlers.pull, parameters.PULL,
        "Receives messages from a queue. The topic and the subscription are created if they do not exist.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/ack", handlers.ack, (),
        "Acknowledges messages durably. Any gateway accepts a receipt, even after its visibility timeout.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/nack", handlers.nack, parameters.NACK,
        "Returns messages to the queue. Any gateway accepts a receipt until its visibility timeout expires.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/extend", handlers.extend, parameters.EXTEND,
        "Sets a new visibility timeout. Any gateway accepts a receipt until its current timeout expires.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/release", handlers.release, parameters.RELEASE,
        "Returns messages to the queue without using up an attempt.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/dead-letter", handlers.dead_letter, parameters.DEAD_LETTER,
        "Moves up to 100 messages to `TOPIC.SUBSCRIPTION.dead`, and responds when that is durable.",
    ),
    Route(
        "POST", f"{TOPIC}/create", handlers.create_topic, parameters.CREATE_TOPIC,
        "Creates a topic unless it exists. A TTL or retention is set unless the topic already has its own.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/create", handlers.create_subscription, parameters.CREATE_SUBSCRIPTION,
        "Creates a queue and its topic unless they exist, without receiving messages.",
    ),
    Route(
        "GET", f"{SUBSCRIPTION}/backlog", handlers.backlog, (),
        "Counts the subscription's unacknowledged messages, and the topic's scheduled messages.",
    ),
    Route(
        "POST", f"{SUBSCRIPTION}/purge", handlers.purge, parameters.PURGE,
        "Acknowledges all messages of the subscription, including those in flight.",
    ),
)  # fmt: skip
