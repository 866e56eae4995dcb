"""Describes the keys that fill a queue, in the same way in the console and on the command line.

Pure: this module does no I/O.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.client import BacklogByKey, SlotBacklog

NO_KEY = "(no key)"


def has_keys(found: BacklogByKey) -> bool:
    """Returns whether the slots are worth showing. Those of messages without a key say nothing about their senders."""
    return any(one.key is not None for one in found.slots)


def key_text(slot: SlotBacklog) -> str:
    """Returns the key that names the slot, or a binary key in hex. The caller escapes control characters."""
    if slot.key is None:
        return NO_KEY
    text = slot.key if isinstance(slot.key, str) else f"0x{slot.key.hex()}"
    return f"{text}..." if slot.is_key_cut else text or '""'


def partial_count(found: BacklogByKey, backlog_messages: int) -> str:
    """Says that the count is partial, or returns "" if it is complete."""
    if found.is_complete:
        return ""
    total = max(backlog_messages, found.counted_messages)
    return f"the count by key is partial: it covers {found.counted_messages:,} of {total:,} messages"
