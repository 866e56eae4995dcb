"""Prevents timeouts of the requests that a throttled librdkafka producer has sent but the broker has not yet read.

The librdkafka library ignores `throttle_time_ms` and sends requests until the socket buffers are full. Under a low rate
limit, the requests wait there for longer than the client's timeout of 60 s. The client would then resend them on a new
connection while the broker still reads them from the old one, which duplicates and reorders messages. The broker
therefore closes the connection before that timeout: it responds to the requests that it has stored and discards the
rest, which the client resends in order and with a new timeout.

Pure: this module does no I/O.
"""

BUFFERED_BYTES_MAX = 16 << 20
"""An upper estimate of the bytes that the socket buffers of a client and a broker hold together."""
PERIOD_S_MAX = 22.0
"""The length of a *period*. The connection is closed if the broker needs longer to read BUFFERED_BYTES_MAX from it.

The socket buffers hold at most that many bytes, so a request that is sent during one period is read by the end of the
next. A request therefore waits for at most two periods and one further throttle delay.
"""
CAUGHT_UP_S = 1.0
"""If a connection was not throttled for this long, no old request is left in it."""


def is_librdkafka(software: str) -> bool:
    """Returns whether this client library is librdkafka or one of its bindings."""
    return "rdkafka" in software or software.startswith("confluent-kafka")


class PipelinedRequests:
    """Estimates how long the unread requests of one throttled connection have been waiting."""

    def __init__(self, now_s: float) -> None:
        self._since_s = self._until_s = now_s
        self._read_bytes = 0

    def may_time_out(self, size_bytes: int, delay_s: float, now_s: float) -> bool:
        """Records a delayed request, and returns whether the connection has to be closed after that delay."""
        self._read_bytes += size_bytes
        if self._read_bytes >= BUFFERED_BYTES_MAX or now_s - self._until_s > CAUGHT_UP_S:
            self._since_s, self._read_bytes = now_s, 0
        self._until_s = now_s + delay_s
        return self._until_s - self._since_s > PERIOD_S_MAX
