"""Shows the progress of work whose total becomes known while it runs."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from magnetar.cli.framework.output import note
from magnetar.cli.framework.progress import progress_bar

LINE_S = 10.0
"""The interval between two lines of progress if stderr is not a terminal."""


@contextmanager
def showing_progress(label: str) -> Iterator[Callable[[int, int], None]]:
    """Yields a function that takes the finished work and the total."""
    if sys.stderr.isatty():
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn

        with progress_bar((TextColumn(label), BarColumn(), MofNCompleteColumn()), None, is_transient=True) as update:
            yield lambda done, total: update(completed=done, total=total)
        return
    shown_at = time.monotonic()

    def show_line(done: int, total: int) -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at >= LINE_S:
            shown_at = time.monotonic()
            note(f"{label}: {done:,} of {total:,}")

    yield show_line
