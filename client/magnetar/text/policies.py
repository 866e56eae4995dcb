"""Parses and formats the values of policy settings, for the command line and the console.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from magnetar.runtime.policies import NEVER, PERIOD_WORDS, POLICIES, Kind
from magnetar.text.quantities import (
    human_period,
    human_rate,
    human_size,
    parse_period,
    parse_size,
    parse_traffic,
)

if TYPE_CHECKING:
    from magnetar.client import CopyShortfall


def parse_value(name: str, text: str) -> Any:
    """Converts what a user typed for a setting to an argument of the `policy` methods. Raises ValueError."""
    kind = POLICIES[name].kind
    if kind not in PERIOD_WORDS:
        return _PARSERS.get(kind, str.strip)(text)
    if text.strip() in PERIOD_WORDS[kind]:
        return text.strip()
    try:
        return parse_period(text)
    except ValueError as error:
        raise ValueError(", or ".join([str(error), *PERIOD_WORDS[kind]])) from None


def shown_value(name: str, value: Any) -> str:
    """Formats a value of PolicyDescription."""
    setting = POLICIES[name]
    if value is None:
        return NEVER if setting.kind is Kind.DELAY else "all if one-way"
    if setting.zero and not value:
        return setting.zero
    if isinstance(value, timedelta):
        return human_period(value.total_seconds())
    return _FORMATS.get(setting.kind, str)(value)


def _parse_shards(text: str) -> int:
    if not text.strip().isdecimal() or len(text) > 18:
        raise ValueError(f"{text!r} is not a number of shards: use a whole number, such as 4")
    return int(text)


def _parse_ratio(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a ratio: use a number from 0 to 1, such as 0.5") from None


_PARSERS: Mapping[Kind, Callable[[str], object]] = {
    Kind.SHARDS: _parse_shards,
    Kind.RATIO: _parse_ratio,
    Kind.RATE: parse_traffic,
    Kind.SIZE: parse_size,
}
_FORMATS: Mapping[Kind, Callable[[Any], str]] = {
    Kind.RATIO: "{:g}".format,
    Kind.RATE: human_rate,
    Kind.SIZE: human_size,
}


def shortfall_text(short: CopyShortfall) -> str:
    """Describes the segments that a change of the replicas affects."""
    if not short.ledgers:
        return "every segment has at least the copies that this policy demands, and none will lose a copy"
    omitted = f", without the {short.open:,} that are still open" if short.open else ""
    striped = f"; {short.striped:,} of them are striped, and cannot get more" if short.striped else ""
    segments = "1 segment has" if short.ledgers == 1 else f"{short.ledgers:,} segments have"
    return (
        f"{segments} fewer copies than this policy demands: {human_size(short.bytes)} of data, whose missing copies "
        f"need {human_size(short.missing_bytes)}{omitted}"
        f"{striped}; `magnetar cluster health` shows how they are added"
    )
