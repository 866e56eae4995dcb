"""Converts between kombu's messages and those of the gateway.

The body is the payload, unchanged. The property `kombu` has everything else as JSON.

Pure: this module does no I/O.
"""

import base64
import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from math import inf
from typing import Any

from kombu.utils import json as kombu_json

from magnetar.integrations.celery._errors import Refused

EARLY_S = 10.0
"""How long before its ETA a task reaches a worker, whose timer is more exact than the broker's schedule."""

DELAY_S_MAX = 366 * 86_400
TEXT_BYTES_MAX = 1 << 20
"""A larger body is sent as base64, because escapes could make it six times as long in JSON."""

_FIELDS = ("content_type", "content_encoding", "headers", "properties", "delivery_info")
_encode = kombu_json.JSONEncoder().encode


def envelope(message: Mapping[str, Any], exchange: str, routing_key: str, now_s: float, key: str | None) -> bytes:
    """Returns the line that publishes a message from `Channel.prepare_message`. `key` is its idempotency key."""
    described = {
        **{name: message.get(name) for name in _FIELDS},
        "delivery_info": {"exchange": exchange, "routing_key": routing_key},
        "sent": now_s,
    }
    fields: dict[str, Any] = {"properties": {"kombu": _encode(described)}, "idempotency_key": key}
    body = message["body"].encode() if isinstance(message["body"], str) else bytes(message["body"])
    if len(body) <= TEXT_BYTES_MAX:
        with suppress(UnicodeDecodeError):
            fields["payload"] = body.decode()
    if "payload" not in fields:
        fields["payload_base64"] = base64.b64encode(body).decode()
    return json.dumps(fields).encode()


def opened(received: Mapping[str, Any]) -> tuple[dict[str, Any], float]:
    """Returns the arguments for a `kombu.Message`, and the time at which it was sent.

    A message that kombu has not sent is taken for JSON without headers.
    """
    try:
        described = kombu_json.loads(received["properties"]["kombu"])
        fields, sent_s = {name: described[name] for name in _FIELDS}, float(described["sent"])
        fields |= {name: dict(fields[name]) for name in ("headers", "properties", "delivery_info")}
    except LookupError, TypeError, ValueError, ArithmeticError, RecursionError:
        fields, sent_s = {"content_type": "application/json", "content_encoding": "utf-8", "headers": {}}, 0.0
        fields |= {"properties": {}, "delivery_info": {"exchange": "", "routing_key": ""}}
    fields["delivery_info"]["redelivered"] = received["redelivery_count"] > 0
    text = received.get("payload")
    fields["body"] = base64.b64decode(received["payload_base64"]) if text is None else text.encode()
    return fields, sent_s


def sent_time_of(received: Mapping[str, Any]) -> float:
    """Returns when kombu sent a message, or infinity if another program did."""
    try:
        return float(json.loads(received["properties"]["kombu"])["sent"])
    except LookupError, TypeError, ValueError, ArithmeticError, RecursionError:
        return inf


def delay_of(headers: Mapping[str, Any], now_s: float) -> float:
    """Returns how long the broker keeps a task from the workers. Raises Refused."""
    if not headers.get("eta"):
        return 0.0
    try:
        eta = datetime.fromisoformat(headers["eta"])
    except TypeError, ValueError:
        return 0.0
    delay_s = eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - now_s  # Workers too take a naive time for UTC.
    if delay_s > DELAY_S_MAX:
        raise Refused(f"a task can be delayed by at most 366 days: choose an earlier time (eta=`{headers['eta']}`)")
    return max(0.0, delay_s - EARLY_S)
