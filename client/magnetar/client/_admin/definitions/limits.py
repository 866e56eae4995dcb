"""The keys `rate`, `concurrency`, `fair` and `per_key` of a subscription in a definitions file.

A missing key keeps the subscription's limit, as it keeps its filter. A pause is never part of a file.
"""

from collections.abc import Mapping
from typing import Any

from magnetar.client._admin.results import SubscriptionSummary
from magnetar.client._core.text_forms import message_rate_of
from magnetar.client.errors import InvalidArgument
from magnetar.runtime.message_rates import message_rate_text

UNLIMITED = "unlimited"


def _read_rate(value: object) -> str:
    """Returns the rate as an export writes it, so that equal rates have equal texts."""
    if value == UNLIMITED:
        return UNLIMITED
    try:
        return message_rate_text(message_rate_of(value))
    except ValueError:
        raise ValueError(f'must be a rate of at least "1/min", such as "20/s", or "{UNLIMITED}"') from None


def _read_count(value: object) -> object:
    if value != UNLIMITED and (type(value) is not int or value < 1):
        raise ValueError(f'must be a whole number of at least 1, without quotes, or "{UNLIMITED}"')
    return value


def _read_fair(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError("must be true or false, without quotes")
    return value


LIMIT_KEYS = {"rate": _read_rate, "concurrency": _read_count, "fair": _read_fair, "per_key": _read_count}
"""The reader of each key, which raises ValueError."""

NO_LIMITS: Mapping[str, object] = dict.fromkeys(LIMIT_KEYS, UNLIMITED) | {"fair": False}
"""The value of each key that stands for no limit."""


def check_limits(entry: str, table: Mapping[str, object]) -> None:
    """Raises InvalidArgument if the keys of a subscription's entry contradict each other."""
    limits = changed_limits(table, {})
    for key in ("concurrency", "fair", "per_key"):
        if key in limits and table.get("type") == "stream":
            raise InvalidArgument(f"{entry}.{key}: only a queue can have this limit: set rate instead")
    if "per_key" in limits and table.get("fair") is False:
        raise InvalidArgument(f"{entry}.fair: a queue with a limit per key is always fair: remove one of the two keys")


def written_limits(found: SubscriptionSummary) -> dict[str, object]:
    """Returns the limits that a subscription has, as a file has them."""
    limits = {"rate": found.rate and message_rate_text(found.rate), "concurrency": found.concurrency}
    limits |= {"fair": found.fair, "per_key": found.per_key}
    return {key: value for key, value in limits.items() if value}


def changed_limits(wanted: Mapping[str, Any], present: Mapping[str, object]) -> dict[str, Any]:
    """Returns the limits in a subscription's entry that differ from the present ones."""
    present = {**NO_LIMITS, **present}
    return {key: wanted[key] for key in LIMIT_KEYS if key in wanted and wanted[key] != present[key]}


def limit_keywords(changed: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments of `subscriptions.limit`."""
    unset = [key for key, value in changed.items() if value == UNLIMITED]
    return {key: value for key, value in changed.items() if key not in unset} | {"unset": unset}
