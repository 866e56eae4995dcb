"""The `magnetar` command for a broker that kills itself with SIGKILL in one step of a split or merge.

    python dying_broker.py ORDER broker ...

A test writes the name of a step into the file ORDER. The first broker to reach this step removes the file, and dies.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from magnetar.cli.main import main
from magnetar.placement.resharding.reshard_task import ReshardTask
from magnetar.placement.transfer.hand_off_task import HandOffTask

BEFORE = {"paused": (ReshardTask, "_transact"), "spreading": (HandOffTask, "hand_off")}
AFTER = {
    "gathered": (ReshardTask, "_gather"),
    "prepared": (ReshardTask, "_prepare"),
    "cut": (ReshardTask, "_transact"),
    "served": (ReshardTask, "_pause_and_reshard"),
}
"""The method before or after which a broker is in each step."""


def die_if_ordered(order: Path, step: str) -> None:
    with suppress(FileNotFoundError):
        if order.read_text() == step:
            order.unlink()
            os.kill(os.getpid(), signal.SIGKILL)


def observe(order: Path, step: str, owner: type, name: str) -> None:
    method = getattr(owner, name)

    async def observed(*arguments: Any, **options: Any) -> Any:
        if step in BEFORE:
            die_if_ordered(order, step)
        result = await method(*arguments, **options)
        if step in AFTER:
            die_if_ordered(order, step)
        return result

    setattr(owner, name, observed)


if __name__ == "__main__":
    file = Path(sys.argv.pop(1))
    for step_name, place in (BEFORE | AFTER).items():
        observe(file, step_name, *place)
    sys.exit(main())
