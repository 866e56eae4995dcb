"""Shows the progress of `magnetar run`, as one updating line on a terminal and otherwise as periodic lines."""

import asyncio
import shutil
import sys
import time
from typing import TYPE_CHECKING

from magnetar.cli.framework.output import note, number_of

if TYPE_CHECKING:
    from magnetar.pipelines._runtime.runner import PipelineRun

TERMINAL_S = 1.0
LINE_S = 60.0

_CLEAR = "\r\x1b[K"


class RunProgress:
    """Writes progress to stderr. Other output of the run also goes there, and must be written through `note`."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._shown = ""
        self._rows = 0
        self._at = time.monotonic()

    def note(self, text: str) -> None:
        """Prints a separate line above the progress line."""
        if self._shown:
            sys.stderr.write(_CLEAR)
        note(text)
        sys.stderr.write(self._shown)
        sys.stderr.flush()

    async def follow(self, running: PipelineRun) -> None:
        """Shows progress until cancelled. Without a terminal, a line is printed only if something has changed."""
        try:
            while True:
                await asyncio.sleep(TERMINAL_S if self._is_terminal else LINE_S)
                if self._is_terminal or running.rows != self._rows:
                    self._show(self._line(running))
        finally:
            self.close()

    def close(self) -> None:
        if self._shown:
            self._shown = ""
            sys.stderr.write(_CLEAR)
            sys.stderr.flush()

    def _show(self, line: str) -> None:
        if self._is_terminal:
            self._shown = line[: shutil.get_terminal_size().columns - 1]  # A wrapped line could not be erased.
            sys.stderr.write(_CLEAR + self._shown)
            sys.stderr.flush()
        else:
            note(line)

    def _line(self, running: PipelineRun) -> str:
        now, rows = time.monotonic(), running.rows
        rate = (rows - self._rows) / (now - self._at)
        self._rows, self._at = rows, now
        lag = "" if running.statistics.behind is None else f", {running.statistics.behind:,} behind"
        closed = (
            ""
            if running.statistics.event_time is None
            else f", windows closed up to {running.statistics.event_time:%Y-%m-%d %H:%M} UTC"
        )
        return f"{number_of(rows, 'row')}{lag}, {rate:,.0f} rows/s, {number_of(running.results, 'result')}{closed}"
