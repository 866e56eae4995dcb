"""Parses the addresses of etcd, and chooses which endpoint to try next."""

import random
from collections.abc import Sequence
from ipaddress import ip_address

from magnetar.metadata.store import MetadataError
from magnetar.runtime.backoff import ExponentialBackoff

SCHEME = "etcd://"
ENCRYPTED_SCHEME = "etcds://"
PORT = 2379
ENDPOINTS_MAX = 16
STEADY_S = 5.0
"""Once an endpoint has served for this long, its earlier failures no longer count toward its backoff."""
SLOW_S = 60.0
SLOW_FACTOR = 3
"""The only endpoint gets this many times as long to respond, until it has not been slow for SLOW_S."""


def parse_endpoints(url: str) -> tuple[str, ...]:
    """Returns the `host:port` of each endpoint in `etcd://host:port[,host:port]`, in order. Raises MetadataError."""
    scheme = ENCRYPTED_SCHEME if is_encrypted(url) else SCHEME
    if not url.startswith(scheme):
        raise MetadataError(f"invalid address of a metadata store: use etcd://host:port[,host:port]: address=`{url}`")
    endpoints = tuple(_parse_endpoint(url, part.strip()) for part in url[len(scheme) :].rstrip("/").split(","))
    if len(set(endpoints)) != len(endpoints):
        raise MetadataError(f"the address of the metadata store has a duplicate endpoint: address=`{url}`")
    if len(endpoints) > ENDPOINTS_MAX:
        raise MetadataError(
            f"the address of the metadata store has too many endpoints: address=`{url}` max=`{ENDPOINTS_MAX}`"
        )
    return endpoints


def is_encrypted(url: str) -> bool:
    return url.startswith(ENCRYPTED_SCHEME)


def has_host_name(endpoint: str) -> bool:
    """Returns whether the host of `host:port` must be looked up."""
    try:
        ip_address(endpoint.rpartition(":")[0].strip("[]"))
    except ValueError:
        return True
    return False


def _parse_endpoint(url: str, part: str) -> str:
    host, colon, port = part.rpartition(":")
    if not colon or part.endswith("]"):
        host, port = part, str(PORT)
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    odd = not bare or any(c in bare for c in "/@?#[] ") or (":" in bare and bare == host)
    if odd or not (port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
        raise MetadataError(
            f"invalid address of a metadata store: use etcd://host:port[,host:port]: address=`{url}` part=`{part}`"
        )
    return f"{host}:{int(port)}"


class EndpointChoice:
    """Tries the endpoints in order, and stays with an endpoint for as long as it works.

    After a failure, an endpoint is not retried until a backoff delay has passed, which grows with each failure.
    """

    def __init__(self, endpoints: Sequence[str], rng: random.Random) -> None:
        assert endpoints, "a store needs at least one endpoint"
        self.endpoints = tuple(endpoints)
        self._rng = rng
        self._first = 0
        self._backoffs = [ExponentialBackoff(rng.random) for _ in endpoints]
        self._not_before = [float("-inf")] * len(endpoints)
        self._serves_since = [float("inf")] * len(endpoints)
        self._slow_at = float("-inf")

    def was_slow(self, now: float) -> None:
        self._slow_at = now

    def timeout_factor(self, now: float) -> int:
        """Returns the factor for the timeouts that end a connection.

        Short timeouts find a broken connection or a better endpoint quickly. If the only endpoint is overloaded, they
        just add to its load, because every new connection opens all watches again.
        """
        return SLOW_FACTOR if len(self.endpoints) == 1 and now - self._slow_at < SLOW_S else 1

    def next(self, now: float) -> tuple[int, float]:
        """Returns the index of the endpoint to try and the number of seconds to wait first."""
        count = len(self.endpoints)
        order = [(self._first + i) % count for i in range(count)]
        for index in order:
            if self._not_before[index] <= now:
                return index, 0.0
        soonest = min(order, key=lambda index: self._not_before[index])
        return soonest, self._not_before[soonest] - now

    def serves(self, index: int, now: float) -> None:
        self._first = index
        self._serves_since[index] = now

    def failed(self, index: int, now: float) -> None:
        if now - self._serves_since[index] >= STEADY_S:
            self._backoffs[index] = ExponentialBackoff(self._rng.random)
        self._serves_since[index] = float("inf")
        self._not_before[index] = now + self._backoffs[index].next_s()
        self._first = (index + 1) % len(self.endpoints)
