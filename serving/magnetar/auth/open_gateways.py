"""Remembers the gateways and consoles that other hosts can use without TLS and a login.

They are not members of the cluster, so they have no registration that would keep the feature level from being raised
(see `node/open_ports.py`). Below that level, each of them reports to some broker every second instead. A gateway has no
credentials, so any client can make such a report. It therefore stays in memory, and expires.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

EXPIRY_S = 10.0
NAMES_MAX = 100
NAME_LENGTH_MAX = 300


class OpenGateways:
    def __init__(self) -> None:
        self._reported_at: dict[str, float] = {}

    def reported(self, name: str, now: float) -> None:
        self._reported_at.pop(name := "".join(filter(str.isprintable, name[:NAME_LENGTH_MAX])), None)
        self._reported_at[name] = now
        if len(self._reported_at) > NAMES_MAX:
            del self._reported_at[next(iter(self._reported_at))]

    def names(self, now: float) -> list[str]:
        return [name for name, at in self._reported_at.items() if now - at < EXPIRY_S]
