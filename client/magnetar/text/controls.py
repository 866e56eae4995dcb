"""Describes the pause and the limits of a subscription, in the same way in the console and on the command line.

Pure: this module does no I/O.
"""

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from magnetar.runtime.message_rates import message_rate_text

if TYPE_CHECKING:
    from magnetar.client import SubscriptionControls, SubscriptionDescription, SubscriptionPause, SubscriptionSummary

    Controlled = SubscriptionControls | SubscriptionDescription | SubscriptionSummary


def pause_end(pause: SubscriptionPause) -> str:
    """Returns "until it is resumed", or the time at which the pause ends, such as "until 2027-01-04 12:00:00 UTC"."""
    return "until it is resumed" if pause.until is None else f"until {_time(pause.until)}"


def control_facts(subscription: Controlled) -> list[tuple[str, str]]:
    """Returns the name and a description of each control that is set."""
    facts = []
    if pause := subscription.paused:
        facts.append(("paused", f"by {pause.by} since {_time(pause.since)}, {pause_end(pause)}"))
    if subscription.rate:
        facts.append(("rate", f"at most {message_rate_text(subscription.rate)}"))
    if subscription.concurrency:
        facts.append(("concurrency", f"at most {subscription.concurrency:,}"))
    if subscription.fair:
        facts.append(("fair", "by key"))
    if subscription.per_key:
        facts.append(("per key", f"at most {subscription.per_key:,}"))
    return facts


def limit_rows(subscription: Controlled) -> list[tuple[str, str]]:
    """Returns the name and the value of each limit. Only a fair queue has rows about its keys."""
    rows = [
        ("rate", message_rate_text(subscription.rate) if subscription.rate else "no limit"),
        ("concurrency", f"{subscription.concurrency:,}" if subscription.concurrency else "no limit"),
    ]
    if subscription.fair:
        rows += [("fair", "yes"), ("per-key", f"{subscription.per_key:,}" if subscription.per_key else "no limit")]
    return rows


def control_summary(subscription: Controlled) -> str:
    """Describes the controls for a cell of a table. The text is empty if none is set."""
    pause, rate, concurrency = subscription.paused, subscription.rate, subscription.concurrency
    parts = [
        pause and f"paused by {pause.by} {pause_end(pause)}",
        rate and f"rate {message_rate_text(rate)}",
        concurrency and f"concurrency {concurrency:,}",
        subscription.fair and "fair",
        subscription.per_key and f"{subscription.per_key:,} per key",
    ]
    return "; ".join(part for part in parts if isinstance(part, str))


def _time(time: datetime) -> str:
    return f"{time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
