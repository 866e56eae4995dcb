"""Converts messages to JSON objects, in the same form for the terminal and for downloads."""

import base64
import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from magnetar.client import Message


def described(message: Message) -> dict[str, Any]:
    """Returns a message as a JSON object. Text is kept as text, and other bytes are encoded as base64."""
    return all_described([message])[0]


def json_lines(messages: Iterable[Message], *, name_topics: bool = False) -> str:
    """Returns one line with the result of `described` for each message. With `name_topics`, it begins with `topic`."""
    if not (objects := all_described(messages, name_topics=name_topics)):
        return ""
    # One call of the encoder takes half the time of a call for each object. The replaced text occurs only between two
    # objects, because no value is a list, and a quote within a string is escaped.
    start = '{"topic": ' if name_topics else '{"id": '
    return json.dumps(objects, check_circular=False)[1:-1].replace(f"}}, {start}", f"}}\n{start}") + "\n"


def all_described(messages: Iterable[Message], *, name_topics: bool = False) -> list[dict[str, Any]]:
    """Like `described` for each message, and several times as fast."""
    from magnetar.client._tooling.messages import with_metadata

    objects = []
    for message, id, original_id, idempotency_key, event_time, publish_time, redeliveries in with_metadata(messages):
        key, payload = message.key, message.payload
        fields: dict[str, Any] = {"id": id, "key": key}
        if original_id is not None:
            fields["original_id"] = original_id
        if idempotency_key is not None:
            fields["idempotency_key"] = idempotency_key
        if isinstance(key, bytes):
            fields["key"] = None
            fields["key_base64"] = base64.b64encode(key).decode()
        try:
            fields["payload"] = payload.decode()
        except UnicodeDecodeError:
            fields["payload_base64"] = base64.b64encode(payload).decode()
        if message.deleted:
            fields["deleted"] = True
        fields["properties"] = {**message.properties}
        fields["event_time"] = event_time
        fields["publish_time"] = publish_time
        fields["redelivery_count"] = redeliveries
        objects.append({"topic": message.topic, **fields} if name_topics else fields)
    return objects
