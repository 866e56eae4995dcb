"""Parses and formats rates of messages, such as "20/s", "1/min" and "100/15min".

Pure: this module does no I/O.
"""

import math
import re

RATE_MIN = 1 / 60
RATE_MAX = 1e9
"""The range of a subscription's rate limit, in messages per second."""

_UNITS_S = {"s": 1, "sec": 1, "second": 1, "m": 60, "min": 60, "minute": 60, "h": 3600, "hour": 3600}
_RATE = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,15})?)\s*(?:/\s*([1-9][0-9]{0,5})?\s*([a-z]+))?")


def parse_message_rate(text: str) -> float | None:
    """Returns the messages per second, or None if the text is not a rate. A number alone is a rate per second."""
    if text.rstrip().endswith("M"):  # It could mean a month.
        return None
    found = _RATE.fullmatch(text.strip().lower())
    unit_s = None if found is None else _UNITS_S.get(found[3] or "s")
    return None if found is None or unit_s is None else float(found[1]) / (int(found[2] or 1) * unit_s)


def message_rate_text(per_s: float) -> str:
    """Returns the rate in the shortest unit in which it is a whole number, or else per second."""
    for unit in ("s", "min", "h"):
        if math.isclose(count := per_s * _UNITS_S[unit], round(count)):
            return f"{round(count)}/{unit}"
    return f"{per_s:.12f}".rstrip("0") + "/s"
