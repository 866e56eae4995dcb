"""Records who sent a batch of scheduled messages, so that a producer can cancel its own messages and no others.

Message ids are easy to guess, so knowing an id proves nothing.

Pure: this module does no I/O.
"""

from hashlib import sha256

from magnetar.node.authorization import ANONYMOUS
from magnetar.wire.batch import SCHEDULED_BY, extensions, parse_header, with_extension

DIGEST_BYTES = 16


def with_sender(batch: bytes, principal: str) -> bytes:
    """Returns the batch with a record of its sender. Anonymous senders cannot be told apart, and are not recorded."""
    return batch if principal == ANONYMOUS else with_extension(batch, SCHEDULED_BY, _digest(principal))


def was_sent_by(batch: bytes, principal: str) -> bool:
    """Returns whether the principal is the recorded sender of a stored batch."""
    return extensions(batch, parse_header(batch, check=False))[-1:] == [(SCHEDULED_BY, _digest(principal))]


def _digest(principal: str) -> bytes:
    return sha256(principal.encode(errors="surrogatepass")).digest()[:DIGEST_BYTES]
