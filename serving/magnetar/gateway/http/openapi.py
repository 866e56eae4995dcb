"""Builds the OpenAPI document of the HTTP API."""

import re
from typing import Any

from magnetar.gateway.core import receipts
from magnetar.gateway.http.parameters import Parameter
from magnetar.gateway.http.routes import ROUTES, Route
from magnetar.gateway.settings import RECEIPTS_MAX
from magnetar.rpc.version import VERSION

Json = dict[str, Any]

NAME = {"type": "string", "pattern": "^[A-Za-z0-9_][A-Za-z0-9_.-]{0,248}$"}
EXAMPLE_NAMES = {"tenant": "public", "namespace": "default", "topic": "orders", "subscription": "mailer"}

ERRORS = {
    "400": "The request is invalid, and had no effect.",
    "401": "The token is missing, invalid or expired.",
    "403": "The caller has no grant for this operation, or the web page's origin is not allowed.",
    "404": "The topic or the subscription does not exist.",
    "409": "The request conflicts with the state of the topic, or had only a part of its effect. See `code`.",
    "413": "The request or one of its messages is too large. Nothing was stored.",
    "415": "The body is compressed.",
    "421": "The gateway is not served under the name in the Host header.",
    "429": "A limit of the gateway or a quota of the topic was reached. Try again. Messages may have been stored.",
    "503": "The cluster did not respond in time. Try again. Messages may have been stored.",
}


def _ref(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def _object(required: str, **properties: Json) -> Json:
    return {"type": "object", "properties": properties, "required": required.split()}


def _text(description: str, *, nullable: bool = False, **more: Any) -> Json:
    return {"type": "string", "description": description, **({"nullable": True} if nullable else {}), **more}


def _array(items: Json, **more: Any) -> Json:
    return {"type": "array", "items": items, **more}


def _json(schema: str) -> Json:
    return {"application/json": {"schema": _ref(schema)}}


_CONTENT = {
    "payload": _text("The payload, if it is valid UTF-8."),
    "payload_base64": _text("The payload, if it is not valid UTF-8.", format="byte"),
    "key": _text("The key, if there is one and it is valid UTF-8.", nullable=True),
    "key_base64": _text("The key, if it is not valid UTF-8.", format="byte"),
    "properties": {"type": "object", "additionalProperties": {"type": "string"}},
    "properties_base64": {
        "type": "object",
        "description": "The properties whose values are not valid UTF-8.",
        "additionalProperties": {"type": "string", "format": "byte"},
    },
    "event_time": _text("The time that the producer set.", nullable=True, format="date-time"),
    "idempotency_key": _text("The idempotency key, if there is one."),
}
_RECEIPT = _text("Identifies one delivery of a queue message.", pattern=f"^{receipts.PATTERN}$")

SCHEMAS = {
    "Envelope": {"type": "object", "description": "One line of a body with `envelope=true`.", "properties": _CONTENT},
    "Message": _object(
        "id original_id key properties event_time publish_time redelivery_count",
        id=_text("The shard and offset, such as `3:1200`."),
        original_id=_text("The id that the sender got. Scheduled messages and dead letters have another `id`."),
        **_CONTENT,
        value={"description": "The payload as JSON, if it was written with a schema and can be decoded."},
        publish_time=_text("When the broker accepted the message.", format="date-time"),
        redelivery_count={"type": "integer", "description": "How often the message was delivered before."},
        deleted={"type": "boolean", "description": "True for a tombstone."},
        receipt=_RECEIPT,
        failed_attempts={"type": "integer", "description": "In a pull: how many deliveries have failed, if any have."},
    ),
    "Published": _object("ids", ids=_array(_text("A message id. A duplicate may have `-` as its offset."))),
    "Pulled": _object(
        "messages",
        messages=_array(_ref("Message")),
        expired=_array(_RECEIPT, description="With `ack` in the request: the receipts that had no effect."),
    ),
    "Acks": {
        "type": "object",
        "properties": {"ack": _array(_RECEIPT, maxItems=RECEIPTS_MAX)},
        "additionalProperties": False,
    },
    "Counts": _object(
        "backlog scheduled",
        backlog={"type": "integer", "description": "Unacknowledged messages, including those in flight."},
        scheduled={"type": "integer", "description": "Messages of the topic that are not due yet."},
        running={"type": "integer", "description": "After a purge: how many of the messages workers had received."},
    ),
    "Page": _object(
        "messages position at_end",
        messages=_array(_ref("Message")),
        position=_text("The position after these messages."),
        at_end={"type": "boolean", "description": "Whether the page is known to reach the end of the topic."},
    ),
    "Receipts": {
        **_object("receipts", receipts=_array(_RECEIPT, maxItems=RECEIPTS_MAX)),
        "additionalProperties": False,
    },
    "Error": _object(
        "error",
        error=_object(
            "code message",
            code=_text("A stable name, such as `topic_not_found`."),
            message=_text("The cause and the remedy."),
            receipts=_array(_RECEIPT, description="With `not_held`: the receipts that had no effect."),
            outcomes=_array(
                _text("`stored`, `refused` or `unknown`."), description="After a partial publish: one per message."
            ),
            ids=_array({"type": ["string", "null"]}, description="With `outcomes`: the id of each stored message."),
        ),
    ),
}

_DONE = {"204": {"description": "The request took effect for all receipts."}}
_RECEIPTS = {"required": True, "content": _json("Receipts")}
_BYTES = {"schema": {"type": "string", "format": "binary"}}

RESPONSES: dict[str, Json] = {
    "publish": {"200": {"description": "The messages are durable.", "content": _json("Published")}},
    "read": {"200": {"description": "A page of messages.", "content": _json("Page")}},
    "events": {"200": {"description": "An endless stream of events.", "content": {"text/event-stream": _BYTES}}},
    "pull": {"200": {"description": "The messages, or none if the wait is over.", "content": _json("Pulled")}},
    "create_topic": {"204": {"description": "The topic exists."}},
    "create_subscription": {"204": {"description": "The subscription exists."}},
    "backlog": {"200": {"description": "The numbers of messages.", "content": _json("Counts")}},
    "purge": {"200": {"description": "The numbers of removed messages.", "content": _json("Counts")}},
}
BODIES: dict[str, Json] = {
    "publish": {"content": {"application/octet-stream": _BYTES, "application/jsonl": _BYTES}},
    "pull": {"content": _json("Acks")},
    **dict.fromkeys(("ack", "nack", "extend", "release", "dead_letter"), _RECEIPTS),
}
HEADERS = {
    "publish": {
        "Idempotency-Key": "Identifies the request. A repeat within the topic's window returns the first ids.",
        "traceparent": "The W3C trace context. It becomes a property of each message that has none of its own.",
        "tracestate": "Becomes a property together with `traceparent`.",
    },
    "pull": {"Worker-ID": "Identifies a worker that waits on several queues, so that workers take turns across them."},
    "events": {"Last-Event-ID": "The id of the last event that was received. It takes precedence over `start`."},
}


def openapi_document() -> Json:
    paths: Json = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.0.3",
        "info": {"title": "Magnetar gateway", "version": VERSION},
        "security": [{}, {"token": []}],
        "paths": paths,
        "components": {"schemas": SCHEMAS, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    }


def _operation(route: Route) -> Json:
    name = route.handler.__name__
    in_path = [
        {"name": part, "in": "path", "required": True, "schema": NAME, "example": EXAMPLE_NAMES[part]}
        for part in re.findall(r"{(\w+)}", route.path)
    ]
    headers = [
        {"name": header, "in": "header", "description": text, "schema": {"type": "string"}}
        for header, text in HEADERS.get(name, {}).items()
    ]
    errors = {status: {"description": text, "content": _json("Error")} for status, text in ERRORS.items()}
    return {
        "operationId": name,
        "summary": route.summary,
        "parameters": [*in_path, *map(_parameter, route.parameters), *headers],
        **({"requestBody": BODIES[name]} if name in BODIES else {}),
        "responses": {**RESPONSES.get(name, _DONE), **errors},
    }


def _parameter(parameter: Parameter) -> Json:
    schema: Json = dict(NAME) if parameter.name == "producer" else {"type": parameter.type}
    if parameter.type == "array":
        schema["items"] = {"type": "string", "pattern": "="}
    elif parameter.type in ("integer", "number"):
        schema |= {"minimum": parameter.minimum, "maximum": parameter.maximum}
    if parameter.name == "sequence":
        schema["format"] = "int64"
    if parameter.default is not None:
        schema["default"] = parameter.default
    return {"name": parameter.name, "in": "query", "description": parameter.description, "schema": schema}
