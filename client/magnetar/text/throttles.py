"""Parses and describes the limits on copy rates, and the pace of the bookies' background work."""

from typing import Literal

from magnetar.text.quantities import human_rate, parse_rate

_LIMITS = {
    "clients": "the latency of clients",
    "throttle": "the throttle",
    "capacity": "disks, network or CPU",
    "unmeasured": "a broker that does not report its latency",
}


def parse_throttle(text: str) -> int | Literal["auto"]:
    """Parses a copy rate or the word `auto`. Raises ValueError."""
    return "auto" if text.strip().lower() == "auto" else parse_rate(text)


def human_throttle(bytes_per_s: int, adaptive: bool, suffix: str = "") -> str:
    return "auto" if adaptive else human_rate(bytes_per_s) + suffix


def human_limit(limit: str) -> str:
    """Describes `BookiePace.limit`."""
    return _LIMITS.get(limit, limit)


def human_pace(work: str, bytes_per_s: int, limit: str) -> str:
    rate = "" if work == "rewrite" else f" at {human_rate(bytes_per_s)}"
    return f"{work}{rate}, limited by {human_limit(limit)}"
