"""Parses the durations that users write, for the command line, the console and pipelines.

Pure: this module does no I/O.
"""

import re

_UNITS = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 604_800}
_SECONDS = {form: size for name, size in _UNITS.items() for form in (name, f"{name}s", name[0])} | {"min": 60}
_DURATION = re.compile(r"\s*(\d{1,20}(?:\.\d{1,20})?)\s*([a-z]*)\s*", re.IGNORECASE | re.ASCII)


def parse_seconds(text: str) -> float | None:
    """Returns the seconds in a duration such as "90s" or "1.5 minutes", or None if the text is not a duration.

    Only zero needs no unit.

    Raises:
        ValueError: The unit is a capital M, which many tools read as months.
    """
    match = _DURATION.fullmatch(text)
    if match is None:
        return None
    if match[2] == "M":
        raise ValueError(f"{text!r} could mean months or minutes: write days as in 180d, or minutes as in 30m")
    number, unit = float(match[1]), match[2].lower()
    if unit in _SECONDS:
        return number * _SECONDS[unit]
    return 0.0 if not unit and not number else None
