"""Recognises an outage of the metadata store, which only some of the failing queries report as such.

Pure: this module does no I/O.
"""

METADATA_STORE = "metadata store"
"""An error that contains these words comes from a broker that is running but cannot use the metadata store."""

REMEMBERED_S = 15.0


class MetadataOutage:
    """Remembers the latest such error. It explains the queries that time out before the broker reports the cause."""

    def __init__(self) -> None:
        self._error, self._seen_at = "", 0.0

    def observe(self, error: str, now: float) -> None:
        if METADATA_STORE in error:
            self._error, self._seen_at = error, now

    def error(self, now: float) -> str:
        return self._error if now - self._seen_at < REMEMBERED_S else ""
