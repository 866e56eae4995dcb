"""Parses sizes and rates such as 1.5 GiB and 50MB/s.

Pure: this module does no I/O.
"""

import re

_UNITS = {
    "": 1, "b": 1,
    "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12,
    "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40,
}  # fmt: skip
BYTES_MAX = 1 << 60
UNNAMED_RATE_MIN = 1000
"""The smallest rate that is accepted without a unit. A smaller number is unlikely to be meant as bytes per second."""


def parse_rate(text: str) -> int:
    """Parses a copy rate into a positive number of bytes per second. Raises ValueError."""
    return _parse_rate(text, "would never finish: use a rate above zero, or pause the operation")


def parse_traffic(text: str) -> int:
    """Parses a shard's split threshold, and returns a positive number of bytes per second. Raises ValueError."""
    return _parse_rate(text, "would split every shard: use a rate above zero, or set auto to off")


def parse_byte_limit(text: str) -> int:
    """Parses a rate limit into bytes per second, where 0 means no limit. Raises ValueError."""
    if re.search(r"(b|(?i:bits?))\s*([/pP][sS])?\s*$", text):
        raise ValueError(f"{text!r} looks like bits per second: give bytes with a capital B, such as 10MB/s")
    if re.fullmatch(r"\s*0\s*([kKMGT]?i?B)?(/s)?\s*", text):
        return 0
    return _parse_rate(text, "is less than one byte per second: use a higher rate, or 0 for no limit")


def parse_message_limit(text: str) -> int:
    """Parses a rate limit into messages per second, where 0 means no limit. Raises ValueError."""
    match = re.fullmatch(r"\s*(\d{1,18})\s*(/s)?\s*", text, flags=re.ASCII)
    if match is None:
        raise ValueError(f"{text!r} is not a message rate: use a whole number per second, such as 5000/s")
    return int(match[1])


def _parse_rate(text: str, why_not_zero: str) -> int:
    amount = re.sub(r"\s*(/|p)s$", "", text.strip(), flags=re.IGNORECASE)
    rate = _parse(amount, f"{text!r} is not a rate: use one such as 50MB/s or 800kB/s")
    if rate <= 0:
        raise ValueError(f"{text!r} {why_not_zero}")
    if rate < UNNAMED_RATE_MIN and amount.strip().isdigit():
        raise ValueError(f"{text!r} would be {rate} bytes per second: name the unit, such as {rate}MB/s")
    return rate


def parse_size(text: str) -> int:
    """Parses a size into bytes. Raises ValueError."""
    return _parse(text, f"{text!r} is not a size: use one such as 500MB or 2GiB")


def _parse(text: str, problem: str) -> int:
    match = re.fullmatch(r"\s*(\d{1,20}(?:\.\d{1,20})?)\s*([a-z]*)\s*", text, flags=re.IGNORECASE | re.ASCII)
    if match is None or match[2].lower() not in _UNITS:
        raise ValueError(problem)
    size_bytes = round(float(match[1]) * _UNITS[match[2].lower()])
    if size_bytes > BYTES_MAX:
        raise ValueError(f"{problem}, at most {BYTES_MAX:,} bytes")
    return size_bytes
