"""The address that a request carries, and the properties of its reply.

An address names no topic. The worker derives the reply topic from the topic of the request, so a sender cannot make it
publish anywhere else.

Pure: this module does no I/O.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from magnetar.wire.names import REPLY_TO_PROPERTY

ID_BYTES = 16

REQUEST_ID = "magnetar.request-id"
FAILURE = "magnetar.failure"
"""Marks a reply whose payload is no result, but says why the request became a dead letter."""

_ADDRESS = re.compile(r"([0-9a-f]{32})\.([0-9a-f]{32})\.([0-9a-f]{32})")


class Address(NamedTuple):
    """Where the reply to a request goes.

    Attributes:
        owner: The digest of the caller's principal, which selects the reply topic.
        inbox: The key of the reply, which selects the caller's process.
        request_id: Selects the call.
    """

    owner: str
    inbox: str
    request_id: str

    def __str__(self) -> str:
        return ".".join(self)


def address_in(properties: Mapping[str, str]) -> Address | None:
    """Returns the address of a request, or None if the message has no valid one."""
    found = _ADDRESS.fullmatch(properties.get(REPLY_TO_PROPERTY, ""))
    return None if found is None else Address(*found.groups())
