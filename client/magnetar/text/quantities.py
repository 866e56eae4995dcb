"""Parses and formats sizes, rates and periods such as 1.5 GiB, 50MB/s and 36h.

Pure: this module does no I/O.
"""

from magnetar.runtime.durations import parse_seconds
from magnetar.runtime.sizes import BYTES_MAX as BYTES_MAX
from magnetar.runtime.sizes import parse_byte_limit as parse_byte_limit
from magnetar.runtime.sizes import parse_message_limit as parse_message_limit
from magnetar.runtime.sizes import parse_rate as parse_rate
from magnetar.runtime.sizes import parse_size as parse_size
from magnetar.runtime.sizes import parse_traffic as parse_traffic

PERIOD_DAYS_MAX = 36_500
"""The longest accepted period, a hundred years. The limit keeps times within the range that Python can represent."""


def parse_period(text: str) -> float:
    """Parses a period into seconds. Raises ValueError."""
    seconds = parse_seconds(text)
    if seconds is None:
        raise ValueError(f"{text!r} is not a period: use one such as 90s, 30m, 36h or 7d")
    if seconds > PERIOD_DAYS_MAX * 86_400:
        raise ValueError(f"{text!r} is too long: use at most {PERIOD_DAYS_MAX}d")
    return seconds


def human_period(seconds: float) -> str:
    """Formats a period in the largest unit that represents it exactly. For example, 604800.0 becomes "7d"."""
    for unit, scale in (("d", 24 * 3600), ("h", 3600), ("m", 60)):
        if seconds % scale == 0:
            return f"{seconds / scale:g}{unit}"
    return f"{seconds:g}s"


def human_size(size_bytes: int) -> str:
    """Formats a size as a user would type it. For example, 10_000_000_000 becomes "10GB"."""
    for unit, scale in (("TB", 10**12), ("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if size_bytes >= scale:
            return f"{size_bytes / scale:.4g}{unit}"
    return f"{size_bytes}B"


def human_rate(bytes_per_s: float) -> str:
    """Formats a rate. For example, 50_000_000 becomes "50.0 MB/s"."""
    for unit, scale in (("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if bytes_per_s >= scale:
            return f"{bytes_per_s / scale:.1f} {unit}/s"
    return f"{bytes_per_s:.0f} B/s"
