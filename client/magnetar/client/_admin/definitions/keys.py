"""The policy keys of a definitions file, and how a file writes each kind of value in `runtime/policies.py`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from magnetar.client._admin.policies import ENCODINGS, PolicyDescription
from magnetar.runtime.durations import parse_seconds
from magnetar.runtime.policies import FOREVER, NEVER, PERIOD_WORDS, POLICIES, Kind
from magnetar.runtime.sizes import parse_size, parse_traffic

POLICY_KEYS = {key: POLICIES[key] for key in ("auto", "min_shards", "max_shards", "split_above", "cleanup", *POLICIES)}
"""The settings in the order of a file, in which `cleanup` precedes the limits whose meaning it changes."""

_PERIOD_UNITS = {"d": timedelta(days=1), "h": timedelta(hours=1), "m": timedelta(minutes=1), "s": timedelta(seconds=1)}
_SIZE_UNITS = {
    "TB": 10**12, "TiB": 1 << 40, "GB": 10**9, "GiB": 1 << 30, "MB": 10**6, "MiB": 1 << 20, "kB": 10**3, "KiB": 1 << 10,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Form:
    """How a file writes a kind of value. `read` raises ValueError, and `write` is its exact inverse."""

    read: Callable[[Any], Any]
    write: Callable[[Any], Any]


def _period(words: Mapping[str, timedelta | str]) -> Form:
    def read(value: object) -> object:
        if str(value) in words:
            return value
        seconds = parse_seconds(str(value))
        if seconds is None:
            others = "".join(f', or "{word}"' for word in words)
            raise ValueError(
                f'{value!r} is not a period: use a number with a unit, such as "90s", "36h" or "7d"{others}'
            )
        return seconds

    # Clients of 0.3.0 cannot read FOREVER, and scripts compare an export with an earlier one.
    word_for = {meant: word for word, meant in words.items() if word != FOREVER}
    return Form(read, lambda value: word_for.get(value) or _write_period(value))


def _write_period(period: timedelta) -> str | int:
    if not period:
        return 0
    whole = next((f"{period // length}{unit}" for unit, length in _PERIOD_UNITS.items() if not period % length), "")
    return whole or f"{period // _PERIOD_UNITS['s']}.{period.microseconds:06}".rstrip("0") + "s"


def _read_size(value: object) -> object:
    return parse_size(value) if isinstance(value, str) else value


def _write_size(size_bytes: int) -> str | int:
    for unit, scale in _SIZE_UNITS.items():
        if size_bytes and size_bytes % scale == 0 and parse_size(text := f"{size_bytes // scale}{unit}") == size_bytes:
            return text
    return size_bytes


def _write_rate(bytes_per_s: int) -> str:
    size = _write_size(bytes_per_s)
    return f"{size}/s" if isinstance(size, str) else f"{size}B/s"


_PLAIN = Form(lambda value: value, lambda value: value)
_FORMS = {
    Kind.SIZE: Form(_read_size, _write_size),
    Kind.RATE: Form(lambda value: value if isinstance(value, float) else parse_traffic(str(value)), _write_rate),
    **{kind: _period(words) for kind, words in PERIOD_WORDS.items()},
}


def read_value(key: str, written: object) -> Any:
    """Converts a file's value to the value that the cluster will report for it. Raises ValueError."""
    kind, encoding = POLICIES[key].kind, ENCODINGS[key]
    if kind in (Kind.SHARDS, Kind.RATIO) and isinstance(written, str):
        raise ValueError("must be a number, without quotes")
    # A boolean would pass as the number 0 or 1.
    value = _FORMS.get(kind, _PLAIN).read(str(written).lower() if isinstance(written, bool) else written)
    return _accepted(key, encoding.decode(encoding.encode(key, value)))


def written_value(key: str, value: object) -> Any:
    """Returns a value as a file has it."""
    return None if value is None else _FORMS.get(POLICIES[key].kind, _PLAIN).write(value)


def values_of(policy: PolicyDescription) -> dict[str, Any]:
    return {key: _accepted(key, getattr(policy, key)) for key in POLICY_KEYS}


def _accepted(key: str, reported: object) -> Any:
    return NEVER if reported is None and POLICIES[key].kind is Kind.DELAY else reported
