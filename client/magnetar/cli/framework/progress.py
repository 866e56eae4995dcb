"""Progress bars on stderr."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rich.progress import ProgressColumn


@contextmanager
def progress_bar(
    columns: Sequence[ProgressColumn],
    total: float | None,
    description: str = "",
    *,
    is_transient: bool = False,
    **fields: Any,
) -> Iterator[Callable[..., None]]:
    """Yields a function that updates the bar. It takes the keywords of rich's `Progress.update`.

    A transient bar is erased at the end.
    """
    from rich.console import Console
    from rich.progress import Progress

    with Progress(*columns, console=Console(stderr=True), transient=is_transient) as progress:
        yield partial(progress.update, progress.add_task(description, total=total, **fields))


@contextmanager
def steps_bar(label: str, total: int) -> Iterator[Callable[[int], None]]:
    """Yields a function that takes the number of steps done. Shows nothing if stderr is not a terminal."""
    if not total or not sys.stderr.isatty():
        yield lambda done: None
        return
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn

    columns = (TextColumn(label), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with progress_bar(columns, total) as update:
        yield lambda done: update(completed=done)
