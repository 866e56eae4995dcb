"""Converts messages to JSON objects, in the same form for the terminal and for downloads."""

import base64
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from magnetar.client import Message


def described(message: Message) -> dict[str, Any]:
    """Returns a message as a JSON object. Text is kept as text, and other bytes are encoded as base64."""
    fields: dict[str, Any] = {"id": str(message.id), "key": message.key}
    if (original_id := message.original_id) != message.id:
        fields["original_id"] = str(original_id)
    if (idempotency_key := message.idempotency_key) is not None:
        fields["idempotency_key"] = idempotency_key
    if isinstance(message.key, bytes):
        fields["key"] = None
        fields["key_base64"] = base64.b64encode(message.key).decode()
    try:
        fields["payload"] = message.payload.decode()
    except UnicodeDecodeError:
        fields["payload_base64"] = base64.b64encode(message.payload).decode()
    if message.deleted:
        fields["deleted"] = True
    fields["properties"] = dict(message.properties)
    fields["event_time"] = message.event_time.isoformat() if message.event_time else None
    fields["publish_time"] = message.publish_time.isoformat()
    fields["redelivery_count"] = message.redelivery_count
    return fields
