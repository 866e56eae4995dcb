"""Saves the console's history to a file, so that its charts continue after a restart.

The file starts with the magic line, and the rest is compressed. The compressed part has a JSON object on its first
line, followed by the numbers of all series in the order that the object lists them: for each resolution, the values of
both chart lines. The file is at most as large as the history in memory, 8 MB.
"""

import json
import logging
import os
import sys
import zlib
from array import array
from datetime import datetime
from pathlib import Path
from typing import Any

from magnetar.console.data.history import RESOLUTIONS, SERIES_MAX, Event, Ring, TrafficHistory

MAGIC = b"magnetar console history 1\n"
FILE = "console.history"
BYTES_MAX = 16 << 20
"""Maximum size of the file's content. A larger file is not a history."""

log = logging.getLogger("magnetar.console.saved_history")


def encoded(history: TrafficHistory) -> bytes:
    series = list(history.series_of.items())
    head = {
        "order": sys.byteorder,
        "resolutions": [[one.step_s, one.points] for one in RESOLUTIONS],
        "series": [[key, [ring.step for ring in rings]] for key, rings in series],
        "events": [[one.time.isoformat(), one.text] for one in history.events],
        "servers": history.servers,
    }
    parts = [json.dumps(head).encode(), b"\n"]
    parts += [values.tobytes() for _, rings in series for ring in rings for values in (ring.first, ring.second)]
    return MAGIC + zlib.compress(b"".join(parts), 1)


def decoded(data: bytes) -> TrafficHistory:
    """Decodes a history file. Raises ValueError if it is not in the format that this version writes."""
    if not data.startswith(MAGIC):
        raise ValueError("the file was written by another version")
    stream = zlib.decompressobj()
    try:
        plain = stream.decompress(data[len(MAGIC) :], BYTES_MAX)
    except zlib.error:
        raise ValueError("the file is damaged") from None
    if not stream.eof:
        raise ValueError("the file is incomplete")
    line, _, numbers = plain.partition(b"\n")
    try:
        return _history(json.loads(line), numbers)
    except KeyError, TypeError, IndexError:
        raise ValueError("the file is damaged") from None


def _history(head: dict[str, Any], numbers: bytes) -> TrafficHistory:
    if head["order"] != sys.byteorder or head["resolutions"] != [[one.step_s, one.points] for one in RESOLUTIONS]:
        raise ValueError("the file was written by another version")
    history, start = TrafficHistory(), 0

    def values(points: int) -> array[float]:
        nonlocal start
        found = array("f")
        found.frombytes(numbers[start : start + points * found.itemsize])
        start += points * found.itemsize
        if len(found) != points:
            raise ValueError("the file is incomplete")
        return found

    for key, steps in head["series"][:SERIES_MAX]:
        rings = tuple(
            Ring(one.points, int(step), values(one.points), values(one.points))
            for one, step in zip(RESOLUTIONS, steps, strict=True)
        )
        history.series_of[key if isinstance(key, str) else tuple(key)] = rings
    history.events.extend(Event(datetime.fromisoformat(time), str(text)) for time, text in head["events"])
    history.servers = None if head["servers"] is None else {str(id): str(of) for id, of in head["servers"].items()}
    return history


def read_history(folder: Path) -> TrafficHistory:
    """Reads the saved history. Returns an empty history if the file is missing or unreadable."""
    file = folder / FILE
    try:
        with file.open("rb") as opened:
            return decoded(opened.read(BYTES_MAX))
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        log.warning("the console cannot read its history and starts a new one: %s (file=`%s`)", error, file)
    return TrafficHistory()


def write_history(folder: Path, data: bytes) -> None:
    """Replaces the file atomically. Other users may not read it, because it contains topic names. Raises OSError."""
    written = folder / f"{FILE}.new"
    with os.fdopen(os.open(written, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as opened:
        opened.write(data)
        opened.flush()
        os.fsync(opened.fileno())
    written.replace(folder / FILE)
