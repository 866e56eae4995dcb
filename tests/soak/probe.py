"""The `magnetar` command, which also writes down what cannot be seen from outside its process.

    python probe.py FOLDER broker ...

FOLDER/PID.json has the current number of asyncio tasks. To find the cause of a leak, read FOLDER/PID.jsonl, which gets
the commonest tasks and objects every two minutes. The probe collects no garbage, because users' servers would not.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import threading
import time
from collections import Counter
from itertools import chain, count
from pathlib import Path
from typing import Any

INTERVAL_S = 5.0
INTERVALS_PER_CENSUS = 24
TYPES_MAX = 200
METADATA_HISTORY_S = 300.0
"""The metadata server keeps an hour of history, and has no setting for it. Its disk use would grow for that long."""


def probe_every_loop(folder: Path) -> None:
    """Starts a thread that watches the event loops that this process runs from now on."""
    run, loops = asyncio.Runner.run, set()

    def noted(runner: asyncio.Runner, *arguments: Any, **options: Any) -> Any:
        loops.add(runner.get_loop())
        return run(runner, *arguments, **options)

    asyncio.Runner.run = noted
    threading.Thread(target=_watch, args=(folder / f"{os.getpid()}.new", loops), daemon=True).start()


def _watch(draft: Path, loops: set[asyncio.AbstractEventLoop]) -> None:
    for interval in count():
        time.sleep(INTERVAL_S)
        tasks = Counter(
            getattr(task.get_coro(), "__qualname__", "") for loop in list(loops) for task in asyncio.all_tasks(loop)
        )
        if tasks:
            draft.write_text(str(tasks.total()))
            draft.replace(draft.with_suffix(".json"))
        if interval % INTERVALS_PER_CENSUS == 1:
            with draft.with_suffix(".jsonl").open("a") as file:
                print(json.dumps({"time": time.strftime("%T"), "tasks": tasks, **_census()}), file=file)


def _census() -> dict[str, object]:
    # This runs no bytecode while it holds the objects. Another thread could not resize a tuple that it is building.
    types = Counter(map(type, chain.from_iterable(map(gc.get_objects, range(3)))))
    return {
        "blocks": sys.getallocatedblocks(),
        "collections": [generation["collections"] for generation in gc.get_stats()],
        "objects": {f"{kind.__module__}.{kind.__qualname__}": number for kind, number in types.most_common(TYPES_MAX)},
    }


if __name__ == "__main__":
    from magnetar.cli.main import main

    probe_every_loop(Path(sys.argv.pop(1)))
    if sys.argv[1] == "metadata":
        from magnetar.metadata.server.retention import Retention

        Retention.__init__.__kwdefaults__["history_s"] = METADATA_HISTORY_S
    main()
