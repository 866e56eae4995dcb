"""Computes the expected results of a simulated pipeline directly from all rows of its topic.

1. A row that is not late counts once in each of its windows. A row that is late for all its windows becomes a dead
   letter once.
2. A window has one result for each key. Each result of a query without windows is in its table once.
3. All windows have closed some time after the last row.
4. Which rows are late depends only on the log of their shard, unless that shard had no new row for `IDLE_S`.
5. The state of each key is the same as if the function had seen each row once, in order.
6. A join sees every table row that was confirmed before the stream row was published.

After a reset, the results are produced again, starting from the first row.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from graphlib import TopologicalSorter
from typing import Any, NamedTuple

from simulation.entropy import EPOCH_S

from magnetar.pipelines._model.event_time import AHEAD_US_MAX, SECOND_US
from magnetar.pipelines._sql.watermark import IDLE_S_MIN

EVERY_US = 2 * SECOND_US
LATE_US = SECOND_US

AHEAD_S = 5.0
"""Clocks of devices are up to so much fast, but for those that are a day ahead."""

NEVER = -(1 << 62)


class Row(NamedTuple):
    """A message of the topic. number: of the row, from 0 on."""

    number: int
    key: str
    time_us: int
    shard: int
    offset: int
    published_us: int


class History(NamedTuple):
    """Of a shard and those above it.

    watermark     which decides what is late
    lowest        the same if a parent counts that never had a row, and was deleted since
    came          when the last row was sent
    silent_until  when the last row came before which there was none for `IDLE_S_MIN`
    """

    watermark: int = NEVER
    lowest: int = NEVER
    came: float = 0.0
    silent_until: float = 0.0

    @classmethod
    def after(cls, parents: Sequence[History | None]) -> History:
        """None: a parent that was deleted."""
        known = [parent for parent in parents if parent is not None]
        if not known:
            return cls()
        lowest = min(parent.lowest for parent in known) if len(known) == len(parents) else NEVER
        came, silent_until = max(one.came for one in known), max(one.silent_until for one in known)
        return cls(min(one.watermark for one in known), lowest, came, silent_until)


class Window(NamedTuple):
    """A result of the query: the numbers of the rows that it has seen."""

    start_us: int
    key: str
    numbers: tuple[int, ...]


@dataclass(frozen=True)
class Results:
    """What the pipeline has written.

    counts    results of the function by key, in their order: number of the row, and how many the key had
    windows   results of the query with windows
    dead      numbers of dead letters
    table     numbers in the table
    """

    counts: Mapping[str, Sequence[tuple[int, int]]]
    windows: Sequence[Window]
    dead: Sequence[int]
    table: Sequence[int]


class Expected:
    """For rows in the order of the log.

    parents   shard -> those that it continues
    sent      number of a row -> when it was sent and when that was confirmed, by the simulated clock
    over_us   length of a window
    resets    how often the pipeline began again, at most
    """

    def __init__(
        self,
        rows: Sequence[Row],
        parents: Mapping[int, Sequence[int]],
        sent: Mapping[int, tuple[float, float]],
        over_us: int,
        resets: int,
    ) -> None:
        self._rows = sorted(rows, key=lambda row: row.offset)  # A shard begins behind the ends of its parents.
        self._parents, self._sent = parents, sent
        self._over_us, self._times_max = over_us, 1 + resets
        self._must_have: dict[int, set[int]] = {}
        """Number of a row -> starts of its windows for which it is not late."""
        self._may_have: dict[int, set[int]] = {}
        self._may_miss: set[int] = set()
        """Rows whose shard had no new one for so long that windows did not wait for it."""
        self._judge()

    def problem(self, results: Results) -> str:
        """The first thing that is wrong; empty: there is none."""
        return self._in_state(results) or self._in_table(results) or self._in_windows(results)

    # --- which rows are late ---

    def _judge(self) -> None:
        known = dict.fromkeys(self._parents, History())
        for shard in (one for one in TopologicalSorter(self._parents).static_order() if one in self._parents):
            history = History.after([known.get(parent) for parent in self._parents[shard]])
            for row in (row for row in self._rows if row.shard == shard):
                history = self._judge_row(row, history)
            known[shard] = history

    def _judge_row(self, row: Row, history: History) -> History:
        sent, confirmed = self._sent[row.number]
        silent_until = confirmed if confirmed - history.came >= IDLE_S_MIN else history.silent_until
        if row.time_us <= (EPOCH_S + silent_until + AHEAD_S) * SECOND_US:
            self._may_miss.add(row.number)
        history = history._replace(came=max(history.came, sent), silent_until=silent_until)
        if row.time_us > row.published_us + AHEAD_US_MAX:
            self._must_have[row.number] = self._may_have[row.number] = set()
            return history
        ends = {start: start + self._over_us + LATE_US for start in self._starts(row.time_us)}
        self._must_have[row.number] = {start for start, end in ends.items() if end > history.watermark}
        self._may_have[row.number] = {start for start, end in ends.items() if end > history.lowest}
        time_us = min(row.time_us, row.published_us)
        return history._replace(watermark=max(history.watermark, time_us), lowest=max(history.lowest, time_us))

    def _starts(self, time_us: int) -> range:
        last = time_us // EVERY_US * EVERY_US
        return range(last + EVERY_US - self._over_us, last + 1, EVERY_US)

    # --- what is wrong ---

    def _in_state(self, results: Results) -> str:
        wanted: dict[str, list[tuple[int, int]]] = defaultdict(list)
        for row in self._rows:
            wanted[row.key].append((row.number, len(wanted[row.key]) + 1))
        for key, whole in wanted.items():
            runs: list[list[tuple[int, int]]] = [[]]
            for number, count in results.counts.get(key, ()):
                if count == 1 and runs[-1]:
                    runs.append([])
                runs[-1].append((number, count))
            if len(runs) > self._times_max:
                return f"state: the rows of {key} count {len(runs)} times: {runs}"
            for run in runs[:-1]:
                if run != whole[: len(run)]:
                    return f"state: before a reset {key} has {run}, not the beginning of {whole}"
            if runs[-1] != whole:
                return f"state: {key} has {runs[-1]}, not {whole}"
        return ""

    def _in_table(self, results: Results) -> str:
        found = Counter(results.table)
        for row in self._rows:
            if not 1 <= found[row.number] <= self._times_max:
                return f"table: {row} is there {found[row.number]} times"
        return ""

    def _in_windows(self, results: Results) -> str:
        times = Counter((one.start_us, one.key) for one in results.windows)
        for window, count in times.items():
            if count > self._times_max:
                return f"windows: {count} results for {window}"
        found: dict[int, Counter[int]] = defaultdict(Counter)
        for one in results.windows:
            for number in one.numbers:
                found[number][one.start_us] += 1
        dead = Counter(results.dead)
        for row in self._rows:
            having, letters = found[row.number], dead[row.number]
            if having.keys() - self._may_have[row.number]:
                return f"windows: {row} is late, or does not belong there: {having}"
            if self._must_have[row.number] - having.keys() and row.number not in self._may_miss:
                return f"windows: {row} is missing: {having}"
            if max(letters, *having.values(), 0) > self._times_max:
                return f"windows: {row} is there too often: {having}, and {letters} times among the dead letters"
            if not (having or letters) or (having and letters and self._times_max == 1):
                return f"dead letters: {row} is {letters} times among them, and in these windows: {having}"
        return ""


def stale_join(results: Sequence[Mapping[str, Any]], confirmed: Mapping[int, int]) -> str:
    """Describes the first result with an older version than the one confirmed before its row, or returns ""."""
    for result in results:
        if (result["version"] or 0) < confirmed[result["n"]]:
            return f"join: {result} misses version {confirmed[result['n']]}, which was confirmed before its row"
    return ""


def microseconds_of(text: str) -> int:
    """Of a `window_start` in a result."""
    return round(datetime.fromisoformat(text).timestamp()) * SECOND_US
