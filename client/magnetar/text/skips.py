"""Describes the result of skipping messages, for the command line and the console."""

from typing import TYPE_CHECKING

from magnetar.text.format import number_of

if TYPE_CHECKING:
    from magnetar.client import SkipResult


def skipped_text(result: "SkipResult", subscription: str, *, dry_run: bool) -> str:
    """Returns a text such as "3 messages of mailer (2 waiting, 1 running)". An empty `subscription` is left out."""
    running = "delivered" if dry_run else "running"  # A dry run cannot tell which messages are only in a buffer.
    counts = {"waiting": result.waiting, running: result.running, "finished": result.finished}
    states = ", ".join(f"{count:,} {state}" for state, count in counts.items() if count)
    return number_of(result, "message") + (subscription and f" of {subscription}") + (states and f" ({states})")
