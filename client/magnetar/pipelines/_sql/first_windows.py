"""Decides on the first window in which a step counts the rows of each topic.

1. A step of a new pipeline counts all rows.
2. A step that is added later starts with the first window that is complete in all shards. Earlier windows would be
   incomplete, because rows that the pipeline has already processed are not read again. Each shard may have reached a
   different event time. For each shard, the step either learns that time from the next row, or learns that the shard
   has no more rows. Windows wait for every shard that has a backlog, so no window closes before the step has learned
   this about all shards.
3. If a step starts to read a topic later, the topic's rows count in windows that are still open. Other rows are
   skipped.

Pure: this module does no I/O.
"""

import json
from collections.abc import Collection, Mapping
from typing import Literal, TypeAlias

from magnetar.pipelines._sql.watermark import NEVER

Phase: TypeAlias = Literal["empty", "partly", "whole"]
"""How much a step that was added later knows about its first window.

`empty`: it has seen no rows. `partly`: the positions of some shards are unknown. `whole`: all positions are known.
"""


class Beginnings:
    """The windows at which one step starts counting rows.

    Attributes:
        ends: For each topic, the end of the last window in which its rows do not count.
    """

    def __init__(
        self,
        topics: Collection[str],
        read_before: Collection[str],
        closed_us: int,
        stored: bytes | None,
        *,
        is_new: bool,
    ) -> None:
        """Restores or initializes the starting windows.

        Args:
            read_before: The topics from which the pipeline has already processed rows.
            stored: The stored result of `encode`, or None if nothing is stored yet.
        """
        self._read_before = {*read_before}
        known: dict[str, int] = {}
        self._phase: Phase = "whole"
        if stored is not None:
            found = json.loads(stored)
            known, self._phase = found.get("ends", {}), found.get("phase", "whole")
        elif not is_new:  # An earlier version did not store the starting windows.
            known = dict.fromkeys(topics, NEVER)
        if not known.keys() & topics:
            self._phase = "empty" if read_before else "whole"
        default = NEVER if is_new and self._phase == "whole" else closed_us
        self.ends = {topic: known.get(topic, default) for topic in topics}
        self._shown: set[int] = set()

    def encode(self) -> str:
        return json.dumps({"ends": self.ends, "phase": self._phase})

    def mark_known(self, shard: int) -> None:
        """Marks a shard's position as known: it has no rows now, or it delivered rows to the step in an earlier run."""
        if self._phase != "whole":
            self._shown.add(shard)

    def finish_if_known(self, shards: Mapping[str, Collection[int]]) -> None:
        """Completes the start if the positions of all shards are known. `shards` lists all shards by topic."""
        if self._phase == "partly" and all(self._shown.issuperset(shards.get(one, ())) for one in self._read_before):
            self._phase = "whole"

    def needs_rows(self, topic: str, shards: Collection[int], closed_us: int) -> bool:
        """Returns whether rows of these shards may affect the first window.

        `closed_us` is the end of the last closed window.
        """
        if closed_us > max(self.ends.values()):  # The step has already started without these shards.
            self._phase = "whole"
        if self._phase == "whole" or topic not in self._read_before:
            return False
        return self._phase == "empty" or not self._shown.issuperset(shards)

    def begin(self, first_ends: Mapping[int, int]) -> int | None:
        """Records the first rows of shards. Returns the end of the last incomplete window, or None if no shard is new.

        Args:
            first_ends: For each shard, the end of the last window that contains its first row.
        """
        new = [end for shard, end in first_ends.items() if self._phase == "empty" or shard not in self._shown]
        if not new:
            return None
        self._phase = "partly"
        self._shown |= first_ends.keys()
        last = max(*new, *self.ends.values())
        self.ends = dict.fromkeys(self.ends, last)
        return last
