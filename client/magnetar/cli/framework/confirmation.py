"""Asks before a change that can drop messages."""

import sys

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.framework.output import note


def confirm_drop(danger: str, *, can_ask: bool) -> None:
    """Asks on a terminal whether messages may be dropped. Raises CommandFailed unless the answer is yes."""
    if not (can_ask and sys.stdin.isatty() and sys.stderr.isatty()):
        raise CommandFailed(f"{danger}, so nothing was changed: confirm it with --yes")
    note(f"{danger}; type yes to continue:")
    if sys.stdin.readline().strip().lower() != "yes":
        raise CommandFailed("the answer was not yes, so nothing was changed")
