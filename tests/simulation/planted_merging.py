"""Planted bugs in the merging of segments. See `planted.py`."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from magnetar.managed_log.cutting.cuts_task import Cuts
from magnetar.managed_log.merging import merger
from magnetar.managed_log.trimming import Trimmer


def cut_ignores_the_cursors() -> None:
    last = Cuts.last

    async def always(_: object) -> bool:
        return True

    Cuts.last = lambda cuts, segment, _: last(cuts, segment, always)
    Trimmer._may_drop = lambda *_: True


def merge_stores_an_old_list() -> None:
    switch = merger.switch

    def planted(record: Any, page: Any, listed: Any, *others: Any) -> Any:
        return switch(replace(record, segments=tuple(listed)) if page is None else record, page, listed, *others)

    merger.switch = planted


PLANTS: dict[str, Callable[[], None]] = {
    "cut ignores the cursors": cut_ignores_the_cursors,
    "merge stores the list that it began with": merge_stores_an_old_list,
}
