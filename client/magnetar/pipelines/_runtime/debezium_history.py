"""Decides whether a message of Debezium continues the history of the source table that a pipeline has seen so far.

The manual's connector puts Debezium's source position in a header, and publishes the notices of `deploy/debezium.sql`
in the table's topic. A notice is one of these lines:

    magnetar TABLE stop TOKEN CAUSE
    magnetar TABLE heartbeat TOKEN PREVIOUS-TOKEN [UNSENT-COLUMN-IN-HEX...]

Positions reveal a connector that has started over. They do not reveal a database that was restored together with its
slot, because Debezium then skips ahead to its former position. The chain of heartbeats does.

Pure: this module does no I/O.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple

SOURCE, NOTICE = "__debezium.source", "__debezium.notice"
"""The names of the headers."""

_STARTED_OVER = "the connector has started over, or the source database was restored or replaced"
_BROKEN_CHAIN = "the source database was restored or replaced, or messages of the topic are missing"


class Position(NamedTuple):
    """A place in the history of a database. Pipelines store it as a JSON array.

    Attributes:
        previous_commit: The log position of the commit before this transaction. It is 0 in a connector's initial
            snapshot and in its first transaction.
        committed_us: The commit time of the transaction, or 0 in a snapshot.
        token: The token of the latest heartbeat.
    """

    previous_commit: int
    transaction: int
    committed_us: int
    token: str = ""


def follow(known: Position | None, headers: Mapping[str, str]) -> Position | str | None:
    """Returns the position after a message, or the reason why a copy cannot continue with that message."""
    if (found := _position(headers)) is None:
        return known
    if cause := stop_cause(headers):
        return cause
    token, previous = "", ""
    match headers.get(NOTICE, "").split()[2:]:
        case ["heartbeat", token, previous, *_]:
            pass
    if known is None:
        return found._replace(token=token)
    if not found.committed_us:
        # A requested snapshot is part of the stream. A second initial snapshot omits the deletions since the first.
        return known if found.previous_commit or found[:2] == known[:2] else _STARTED_OVER
    if found.previous_commit < known.previous_commit:
        # Debezium may repeat transactions after a crash, but those have their former commit times.
        return known if not 0 < known.committed_us < found.committed_us else _STARTED_OVER
    if token and known.token not in ("", previous, token):
        return _BROKEN_CHAIN
    return found._replace(token=token or known.token)


def is_heartbeat(headers: Mapping[str, str]) -> bool:
    return headers.get(NOTICE, "").split()[2:3] == ["heartbeat"]


def stop_cause(headers: Mapping[str, str]) -> str:
    """Returns the cause in a notice that stops copies, or an empty string for any other message."""
    words = headers.get(NOTICE, "").split()
    return " ".join(words[4:]) if words[2:3] == ["stop"] else ""


def unsent_columns(headers: Mapping[str, str]) -> set[str]:
    """Returns the columns that a heartbeat names, because Debezium cannot send all of their values."""
    words = headers.get(NOTICE, "").split()
    return {bytes.fromhex(one).decode().lower() for one in words[5:]} if words[2:3] == ["heartbeat"] else set()


def _position(headers: Mapping[str, str]) -> Position | None:
    """Returns None for a message without a position of PostgreSQL, such as a tombstone."""
    try:
        source = json.loads(headers[SOURCE])
        committed_us = source["ts_us"] if source["snapshot"] in ("false", None) else 0
        return Position(int(json.loads(source["sequence"])[0] or 0), int(source["txId"]), committed_us)
    except LookupError, TypeError, ValueError:
        return None
