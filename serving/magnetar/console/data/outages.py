"""Recognises an outage of the metadata store, which only some of the failing queries report as such.

Pure: this module does no I/O.
"""

import re

METADATA_STORE = "metadata store"
"""An error that contains these words comes from a broker that is running but cannot use the metadata store."""

REMEMBERED_S = 15.0

NOT_RESPONDING = "the cluster is not responding: check that the brokers are running and reachable from the console"
_GRPC_STATUS = re.compile("status=`(UNAVAILABLE|DEADLINE_EXCEEDED|CANCELLED|UNKNOWN|INTERNAL)`")


def readable(error: object) -> str:
    """Returns the text of an error, unless it only repeats what gRPC says about a failed connection."""
    text = str(error)
    return NOT_RESPONDING if _GRPC_STATUS.search(text) and METADATA_STORE not in text else text


class MetadataOutage:
    """Remembers the latest such error. It explains the queries that time out before the broker reports the cause."""

    def __init__(self) -> None:
        self._error, self._seen_at = "", 0.0

    def observe(self, error: str, now: float) -> None:
        if METADATA_STORE in error:
            self._error, self._seen_at = error, now

    def error(self, now: float) -> str:
        return self._error if now - self._seen_at < REMEMBERED_S else ""
