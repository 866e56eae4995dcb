"""Remembers the heartbeats of brokers, so that a bookie can be the witness in a cluster with only two brokers.

Pure: this module does no I/O.
"""

SESSIONS_MAX = 64


class BrokerHeartbeats:
    """The time of the latest heartbeat of each session. The sessions that have been silent longest are forgotten."""

    def __init__(self) -> None:
        self._heard_at: dict[int, float] = {}

    def heard(self, session: int, now_s: float) -> None:
        self._heard_at.pop(session, None)
        self._heard_at[session] = now_s
        if len(self._heard_at) > SESSIONS_MAX:
            del self._heard_at[next(iter(self._heard_at))]

    def silence_ms(self, session: int, now_s: float) -> int:
        """Returns the time since the session's latest heartbeat, which is at least 1, or 0 for an unknown session."""
        heard_at = self._heard_at.get(session)
        return 0 if heard_at is None else max(1, int((now_s - heard_at) * 1000))
