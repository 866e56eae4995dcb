"""The version of a cursor, which ties an acknowledgement to the delivery that it belongs to.

An offset alone is not enough: the same offset is delivered again after a seek, by a new subscription of the same name,
and by the other cluster after a failover. Each of these has another version. Receipts and received ids carry the
version, so its computation must never change.

Pure: this module does no I/O.
"""

from functools import lru_cache
from hashlib import blake2b

_NAME_BYTES = 2
_STATE_BYTES = 5


@lru_cache(maxsize=4096)
def cursor_version(cluster: str, subscription: str, subscription_id: int, positions: int) -> int:
    """Returns a number of 56 bits. `positions` is the number of seeks that the cursor has applied."""
    name = blake2b(subscription.encode(), digest_size=_NAME_BYTES).digest()
    state = blake2b(f"{cluster} {subscription_id} {positions}".encode(), digest_size=_STATE_BYTES).digest()
    return int.from_bytes(name + state, "big")


def is_outdated(version: int, current: int) -> bool:
    """Returns whether two versions differ although they belong to subscriptions of the same name."""
    return version != current and version >> 8 * _STATE_BYTES == current >> 8 * _STATE_BYTES
