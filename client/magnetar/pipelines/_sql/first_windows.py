"""With which window a step begins to count the rows of each topic. Pure.

1. A step of a new pipeline counts all rows.
2. A step that is added later begins with the first window that is whole in all shards: they may be unevenly far, and do
   not send again what the pipeline has handled. Each shard shows its next row, or that it has none. No window closes
   before, since a shard with a backlog is waited for.
3. In a topic that a step reads later, rows count in windows that are still open. Others are left out.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Literal, TypeAlias

from magnetar.pipelines._sql.watermark import NEVER

Phase: TypeAlias = Literal["empty", "partly", "whole"]
"""A step that is added later has no row yet, some shards have not shown where they are, or all have."""


class Beginnings:
    """Where one step begins to count.

    ends   topic -> end of the last window in which its rows do not count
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
        """read_before: topics of which the pipeline has handled rows. stored: what `encode` gave; None: nothing yet."""
        self._read_before = {*read_before}
        known: dict[str, int] = {}
        self._phase: Phase = "whole"
        if stored is not None:
            found = json.loads(stored)
            known, self._phase = found.get("ends", {}), found.get("phase", "whole")
        elif not is_new:  # An earlier version did not store it.
            known = dict.fromkeys(topics, NEVER)
        if not known.keys() & topics:
            self._phase = "empty" if read_before else "whole"
        default = NEVER if is_new and self._phase == "whole" else closed_us
        self.ends = {topic: known.get(topic, default) for topic in topics}
        self._shown: set[int] = set()

    def encode(self) -> str:
        return json.dumps({"ends": self.ends, "phase": self._phase})

    def shows(self, shard: int) -> None:
        """The shard has no rows now, or had some for the step at an earlier start."""
        if self._phase != "whole":
            self._shown.add(shard)

    def looked(self, shards: Mapping[str, Collection[int]]) -> None:
        """These are all shards, by topic."""
        if self._phase == "partly" and all(self._shown.issuperset(shards.get(one, ())) for one in self._read_before):
            self._phase = "whole"

    def needs_rows(self, topic: str, shards: Collection[int], closed_us: int) -> bool:
        """Whether rows of these shards may decide about the first window. closed_us: end of the last closed one."""
        if closed_us > max(self.ends.values()):  # The step has begun without them.
            self._phase = "whole"
        if self._phase == "whole" or topic not in self._read_before:
            return False
        return self._phase == "empty" or not self._shown.issuperset(shards)

    def begin(self, first_ends: Mapping[int, int]) -> int | None:
        """Shard -> end of the last window that its first row has. Returns the end of the last one that is not whole."""
        new = [end for shard, end in first_ends.items() if self._phase == "empty" or shard not in self._shown]
        if not new:
            return None
        self._phase = "partly"
        self._shown |= first_ends.keys()
        last = max(*new, *self.ends.values())
        self.ends = dict.fromkeys(self.ends, last)
        return last
