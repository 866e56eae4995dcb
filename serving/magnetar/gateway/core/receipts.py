"""Receipts, which identify one delivery of a message.

A receipt has the form SHARD.OFFSET.DELIVERY.CHECKSUM, and contains everything that any gateway needs to act on it.
DELIVERY has the other fields of a `Receipt` as 32 hexadecimal digits. A receipt with a shorter DELIVERY comes from
an older gateway, and has expired. The checksum covers the topic and the subscription, so that a receipt that is
mistyped or sent to the wrong subscription does not acknowledge some other message. It is not a signature: the brokers
authorize each acknowledgement.

Pure: this module does no I/O.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

from magnetar.client import InvalidArgument
from magnetar.gateway.core.errors import shown
from magnetar.gateway.settings import RECEIPTS_MAX

PATTERN = r"([0-9]{1,18})\.([0-9]{1,18})\.([0-9a-f]{1,32})\.[0-9a-f]{8}"
_RECEIPT = re.compile(PATTERN)

LEASE_ID_BITS = 48
_DELIVERY_DIGITS = 32


class Subscription(NamedTuple):
    """A subscription as one caller names it. `topic` is the full name."""

    token: str
    topic: str
    name: str


class Receipt(NamedTuple):
    """One delivery. In a stream, only the first three fields are set.

    Attributes:
        redeliveries: The number of earlier deliveries, up to 255, from which the default delay of a nack follows.
        deliveries_max: The caller's limit on failed deliveries, or 0.
        is_last: Whether the message becomes a dead letter if this delivery fails.
    """

    shard: int
    offset: int
    cursor_version: int
    lease_id: int = 0
    redeliveries: int = 0
    deliveries_max: int = 0
    is_last: bool = False

    def text(self, subscription: Subscription) -> str:
        shard, offset, version, lease_id, redeliveries, deliveries_max, is_last = self
        delivery = version << 72 | lease_id << 24 | redeliveries << 16 | deliveries_max << 4 | is_last
        return _with_checksum(subscription.topic, subscription.name, f"{shard}.{offset}.{delivery:032x}")


def parse_receipts(texts: Sequence[str], subscription: Subscription) -> tuple[dict[Receipt, str], list[str]]:
    """Returns the text of each receipt, and the receipts with a short DELIVERY. Raises InvalidArgument."""
    if len(texts) > RECEIPTS_MAX:
        raise InvalidArgument(f"a request may have at most {RECEIPTS_MAX} receipts (receipts=`{len(texts)}`)")
    receipts, short = {}, []
    for text in texts:
        shard, offset, digits = _parts(text, subscription.topic, subscription.name)
        if len(digits) == _DELIVERY_DIGITS:
            bits = int(digits, 16)
            delivery = bits >> 72, bits >> 24 & 0xFFFF_FFFF_FFFF, bits >> 16 & 0xFF, bits >> 4 & 0xFFF, bool(bits & 1)
            receipts[Receipt(shard, offset, *delivery)] = text
        else:
            short.append(text)
    return receipts, short


def _with_checksum(topic: str, subscription: str, delivery: str) -> str:
    return f"{delivery}.{crc32(f'{topic} {subscription} {delivery}'.encode()):08x}"


def _parts(receipt: str, topic: str, subscription: str) -> tuple[int, int, str]:
    found = _RECEIPT.fullmatch(receipt)
    if found and receipt == _with_checksum(topic, subscription, receipt[: found.end(3)]):
        return int(found[1]), int(found[2]), found[3]
    raise InvalidArgument(
        "this is not a receipt of this subscription: pass the `receipt` of a message exactly as it was delivered "
        f"(receipt=`{shown(receipt)}`)"
    )
