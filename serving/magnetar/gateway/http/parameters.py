"""The query parameters of each operation. Requests are parsed, and the OpenAPI document is written, from these tables.

Pure: this module does no I/O.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple
from urllib.parse import parse_qsl

from magnetar.client import InvalidArgument
from magnetar.client._tooling.values import AHEAD_MAX
from magnetar.client.producer import SEQUENCE_MAX
from magnetar.gateway.core.errors import shown
from magnetar.gateway.settings import (
    DELIVERIES_MAX,
    DURATION_S_MAX,
    KEPT_S_MAX,
    RECEIVED_MAX,
    VISIBILITY_S,
    VISIBILITY_S_MIN,
)

WAIT_S_MAX = 50
"""The longest wait of a pull. Many proxies give up after 60 seconds."""

_NUMBERS = {"integer": re.compile(r"-?[0-9]{1,20}"), "number": re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")}


class Parameter(NamedTuple):
    """A query parameter. `type` is its type in JSON Schema. An `array` is a string parameter that may be repeated."""

    name: str
    type: Literal["string", "integer", "number", "boolean", "array"]
    description: str
    default: str | float | None = None
    minimum: float = 0
    maximum: float = 0


_STARTS = "`earliest`, `latest`, an ISO 8601 time, or a position that the gateway returned"
_VISIBILITY = Parameter(
    "visibility_timeout", "number", "Seconds from now after which an unacknowledged message is redelivered.",
    VISIBILITY_S, VISIBILITY_S_MIN, DURATION_S_MAX,
)  # fmt: skip

PUBLISH = (
    Parameter("key", "string", "The key of each message. Messages with the same key stay in order."),
    Parameter("property", "array", "A property of each message, as `NAME=VALUE`."),
    Parameter("event_time", "string", "The event time of each message, in ISO 8601 form. The default zone is UTC."),
    Parameter("key_field", "string", "For JSON Lines: the top-level field that has each message's key."),
    Parameter("envelope", "boolean", "For JSON Lines: each line is an `Envelope` instead of a payload.", False),
    Parameter("producer", "string", "A producer name. Together with `sequence`, it makes retries safe."),
    Parameter("sequence", "integer", "The sequence number of the first message.", None, 0, SEQUENCE_MAX),
    Parameter(
        "deliver_after", "number", "Seconds until consumers receive the messages.", None, 0, AHEAD_MAX.total_seconds()
    ),
)
READ = (
    Parameter("start", "string", f"Where to start: {_STARTS}.", "earliest"),
    Parameter("max_messages", "integer", "The maximum number of messages to return.", 100, 1, RECEIVED_MAX),
)
EVENTS = (
    Parameter("start", "string", f"Where to start unless there is a `Last-Event-ID`: {_STARTS}.", "latest"),
    Parameter("key", "string", "Only the messages with this key are sent."),
)
PULL = (
    Parameter("max_messages", "integer", "The maximum number of messages to return.", 1, 1, RECEIVED_MAX),
    Parameter("wait", "number", "Seconds to wait for the first message.", 5, 0, WAIT_S_MAX),
    _VISIBILITY,
    Parameter("start", "string", f"Where a new subscription starts: `unfinished`, {_STARTS}.", "unfinished"),
    Parameter(
        "max_deliveries", "integer", "Failed deliveries after which a message moves to `TOPIC.SUBSCRIPTION.dead`.",
        None, 1, DELIVERIES_MAX,
    ),
    Parameter("key_ordered", "boolean", "Turns the subscription's key order on or off. By default it stays as it is."),
    Parameter(
        "where", "array",
        "A condition of the subscription's filter, as `NAME=VALUE`. Repeat a name to accept more values. By default "
        "the subscription's filter applies.",
    ),
)  # fmt: skip
NACK = (
    Parameter(
        "delay", "number", "Seconds until redelivery. By default 5, doubling with each delivery, up to 600.",
        None, 0, DURATION_S_MAX,
    ),
)  # fmt: skip
EXTEND = (_VISIBILITY,)
RELEASE = (Parameter("delay", "number", "Seconds until redelivery.", 0, 0, DURATION_S_MAX),)
DEAD_LETTER = (Parameter("reason", "string", "The property `dead-letter.reason`. It is cut to 500 characters."),)
CREATE_TOPIC = (
    Parameter("ttl", "number", "Seconds after which messages are dropped, even unacknowledged.", None, 1, KEPT_S_MAX),
    Parameter("retention", "number", "Seconds for which messages are kept, even acknowledged.", None, 1, KEPT_S_MAX),
)
CREATE_SUBSCRIPTION = (
    Parameter("start", "string", "Where the queue starts: `unfinished`, `earliest` or `latest`.", "unfinished"),
)
PURGE = (Parameter("scheduled", "boolean", "Whether to cancel all scheduled messages of the topic too.", False),)


def parse_query(query: bytes, parameters: Sequence[Parameter]) -> Mapping[str, Any]:
    """Returns the value or the default of each parameter.

    Raises:
        InvalidArgument: A value is invalid or a parameter is unknown. Ignoring a misspelt `sequence`, for example,
            would store duplicates.
    """
    try:
        pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict")
    except ValueError:
        raise InvalidArgument("the query must be percent-encoded UTF-8") from None
    given: dict[str, list[str]] = {parameter.name: [] for parameter in parameters}
    for name, text in pairs:
        if name not in given:
            remedy = f"use {', '.join(given)}" if given else "this operation has none"
            raise InvalidArgument(f"unknown query parameter: {remedy} (parameter=`{shown(name)}`)")
        given[name].append(text)
    return {parameter.name: _value(parameter, given[parameter.name]) for parameter in parameters}


def _value(parameter: Parameter, texts: list[str]) -> Any:
    name, kind = parameter.name, parameter.type
    if kind == "array":
        return texts
    if not texts:
        return parameter.default
    if len(texts) > 1:
        raise InvalidArgument(f"`{name}` may be given only once")
    [text] = texts
    if kind == "string":
        return text
    if kind == "boolean":
        if text in ("true", "false"):
            return text == "true"
        raise InvalidArgument(f"`{name}` must be true or false ({name}=`{shown(text)}`)")
    if _NUMBERS[kind].fullmatch(text):
        number = int(text) if kind == "integer" else float(text)
        if parameter.minimum <= number <= parameter.maximum:
            return number
    what = "an integer" if kind == "integer" else "a number of seconds"
    limits = f"from {parameter.minimum} to {int(parameter.maximum)}"
    raise InvalidArgument(f"`{name}` must be {what} {limits} ({name}=`{shown(text)}`)")
