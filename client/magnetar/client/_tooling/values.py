"""The client's rules for names, messages and dead letters, for tools that must apply the same rules."""

from magnetar.client._core.dead_letters import REASON, REASON_CHARACTERS_MAX, TIME, copied_properties, reason_of
from magnetar.client._core.names import checked_filter, checked_name, checked_namespace, full_topic
from magnetar.client._core.text_forms import Duration, seconds_of
from magnetar.client._producer.batching import TOMBSTONE, properties_size
from magnetar.client._producer.scheduled import AHEAD_MAX, SCHEDULED_BYTES_MAX, due_time_us, scheduled_properties
from magnetar.client._producer.validation import (
    MESSAGE_BYTES_MAX,
    Key,
    checked_idempotency_key,
    checked_properties,
    key_to_bytes,
    payload_bytes,
    too_large,
)

__all__ = [
    "AHEAD_MAX",
    "MESSAGE_BYTES_MAX",
    "REASON",
    "REASON_CHARACTERS_MAX",
    "SCHEDULED_BYTES_MAX",
    "TIME",
    "TOMBSTONE",
    "Duration",
    "Key",
    "checked_filter",
    "checked_idempotency_key",
    "checked_name",
    "checked_namespace",
    "checked_properties",
    "copied_properties",
    "due_time_us",
    "full_topic",
    "key_to_bytes",
    "payload_bytes",
    "properties_size",
    "reason_of",
    "scheduled_properties",
    "seconds_of",
    "too_large",
]
