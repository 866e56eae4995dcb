"""Charges for a large batch before it is sent.

An ordinary batch is stored first and paid for afterwards. That would let each new producer store up to 64 MiB at once,
whatever the rate. A large batch therefore waits for two things:

1. The debt that its meters had when it began to wait. Later small batches do not count, or it could wait forever.
2. The large batches that were let in before it. Each is charged when it is let in, so two cannot pass together.

Pure: this module does no I/O.
"""

from collections.abc import Iterator

from magnetar.shard.limits.accounts import Throttle
from magnetar.shard.limits.rates import ROUNDING_S, Bucket, Charge, Meter


class Prepayment:
    """The charge for one large batch. It follows the throttle, so a changed limit applies while the batch waits."""

    def __init__(self, throttle: Throttle, size_bytes: int) -> None:
        self._throttle = throttle
        self._size_bytes = size_bytes
        self._owed = {bucket: bucket.charged for _, bucket in self._buckets()}
        self._charge: Charge | None = None

    def wait_s(self, now_s: float) -> float:
        """Returns the time until the batch may be sent, or 0."""
        wait_s = 0.0
        for meter, bucket in self._buckets():
            meter.advance(now_s)
            wait_s = max(wait_s, bucket.wait_s(max(self._owed.get(bucket, 0.0), bucket.prepaid)))
        return wait_s if wait_s >= ROUNDING_S else 0.0

    def pay(self, now_s: float) -> None:
        self._charge = Charge(self._throttle.publish, 0, self._size_bytes, now_s)
        for meter in self._throttle.publish:
            meter.bytes.prepaid = meter.bytes.charged

    def settle(self, size_bytes: int, now_s: float) -> int:
        """Corrects the charge to the size that was accepted, and returns the bytes that need no further charge.

        One byte is left for the ordinary charge, which makes the producer wait for its response until the batch is
        paid for. A second call does nothing, and returns 0.
        """
        charge, self._charge = self._charge, None
        if charge is None:
            return 0
        paid_bytes = min(self._size_bytes, max(size_bytes - 1, 0))
        charge.refund(now_s, 1 - paid_bytes / self._size_bytes)
        return paid_bytes

    def _buckets(self) -> Iterator[tuple[Meter, Bucket]]:
        return ((meter, bucket) for meter in self._throttle.publish for bucket in (meter.bytes, meter.messages))
