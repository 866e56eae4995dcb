"""Limits the connections to a port, in total and for each client host, and reports when a limit is reached.

Pure: this module does no I/O.
"""

from collections import Counter
from math import inf

NOTICE_S = 600.0
"""How long after the last rejected connection the health notice remains."""


class ConnectionLimits:
    """Counts the open connections.

    Args:
        total_max: The limit on plaintext connections and TLS handshakes. Established TLS connections do not count,
            because clusters rely on having more of them, and no setting raises this limit.
        per_host_max: The limit on all connections of one host, or 0 for no limit.
        descriptors_max: No connection is admitted while the process has this many open files.
    """

    def __init__(self, total_max: int, per_host_max: int, protocol: str, descriptors_max: float = inf) -> None:
        self.protocol = protocol
        self._total_max = total_max
        self._per_host_max = per_host_max or inf
        self._descriptors_max = descriptors_max
        self._total = 0
        self._hosts: Counter[str] = Counter()
        self._rejected_s = -inf
        self._rejection = ""

    def admit(self, host: str, now_s: float, descriptor: int = 0) -> str:
        """Counts a new connection and returns "", or returns the reason why the connection is rejected.

        A new socket gets the lowest free number, so its `descriptor` shows that at least so many files are open.
        """
        if self._total >= self._total_max:
            self._rejection = f"the {self.protocol} port is full"
        elif descriptor >= self._descriptors_max:
            self._rejection = "the process has nearly reached its limit on open files"
        elif self._hosts[host] >= self._per_host_max:
            self._rejection = f"the host {host} has reached its limit of {self.protocol} connections"
        else:
            self._total += 1
            self._hosts[host] += 1
            return ""
        self._rejected_s = now_s
        return self._rejection

    def finish_handshake(self) -> None:
        """Removes an admitted connection from the total, because it uses TLS. It still counts for its host."""
        self._total -= 1

    def release(self, host: str, *, uses_tls: bool = False) -> None:
        """Forgets a closed connection. `uses_tls` says whether `finish_handshake` was called for it."""
        self._total -= not uses_tls
        self._hosts[host] -= 1
        if not self._hosts[host]:
            del self._hosts[host]

    def notices(self, now_s: float) -> list[str]:
        """Returns a health notice if the port is full or has recently rejected a connection."""
        if self._total >= self._total_max:
            cause = f"the {self.protocol} port is full and rejects new connections"
        elif now_s - self._rejected_s < NOTICE_S:
            cause = f"connections were recently rejected because {self._rejection}"
        else:
            return []
        host, count = max(self._hosts.items(), key=lambda one: one[1], default=("", 0))
        return [
            f"{cause}: check the clients for leaked connections, change {self.protocol.lower()}_connections_per_host, "
            f"or add brokers (connections=`{self._hosts.total()}` max=`{self._total_max}` "
            f"busiest_host=`{host}` its_connections=`{count}`)"
        ]
