"""The memory that large requests of Kafka clients share while they arrive and are handled.

1. A request takes its whole size from `prompt` before it is read. So each one that has begun can be completed, and the
   others wait.
2. One that has not arrived after PROMPT_S returns it, or a few slow clients would keep all others waiting. From then on
   it counts with the bytes that have arrived, in memory for slow requests.
3. Complete ones go there, too, if for PROMPT_S their client does not read its answers, or a request waits that does not
   publish. Those that publish stay, because it is the broker that is slow.
4. If slow requests have more than their limit, the client with the most bytes loses its largest connection. It connects
   again and repeats the request. So clients that are slow are cut off by those alone that keep more.
5. The elements of a long request have many times its size as objects. So only a few are handled at once, in
   `long_requests`, where each client has its turn.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TypeAlias

from magnetar.kafka.network.fair_semaphore import FairSemaphore
from magnetar.kafka.network.response_memory import UnreadResponses
from magnetar.shard.producers.budget import ByteBudget

PROMPT_BYTES_MAX = 64 << 20
"""Exceeded by one request at most, and by slow ones that are complete."""
SLOW_BYTES_MAX = 64 << 20
PROMPT_S = 1.0
LONG_REQUESTS_MAX = 4

Disconnect: TypeAlias = Callable[[str], None]
"""Closes a connection, for this reason."""


class RequestMemory:
    """See the module. A connection is known by what closes it."""

    def __init__(self, prompt_bytes_max: int = PROMPT_BYTES_MAX, slow_bytes_max: int = SLOW_BYTES_MAX) -> None:
        self.prompt = ByteBudget(prompt_bytes_max)
        self.long_requests = FairSemaphore(LONG_REQUESTS_MAX)
        self.unread_responses = UnreadResponses()
        self.slow_bytes = 0
        self._slow_bytes_max = slow_bytes_max
        self._slow: dict[Disconnect, tuple[str, int]] = {}
        """The host and the bytes of each connection."""

    def keep_slowly(self, connection: Disconnect, host: str, size_bytes: int) -> None:
        """The slow requests of a connection have so many bytes by now."""
        _, before_bytes = self._slow.pop(connection, ("", 0))
        self.slow_bytes += size_bytes - before_bytes
        if size_bytes:
            self._slow[connection] = host, size_bytes
        while size_bytes > before_bytes and self.slow_bytes > self._slow_bytes_max:
            most = self._largest()
            self.slow_bytes -= self._slow.pop(most)[1]
            most("its requests are slow, and others need their memory")

    def _largest(self) -> Disconnect:
        """The largest connection of the host that keeps the most: others may have larger ones, and fewer."""
        hosts: Counter[str] = Counter()
        for host, size_bytes in self._slow.values():
            hosts[host] += size_bytes
        return max(self._slow, key=lambda connection: (hosts[self._slow[connection][0]], self._slow[connection][1]))
