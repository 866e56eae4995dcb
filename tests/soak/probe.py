"""The `magnetar` command, which also writes down what cannot be seen from outside its process.

    python probe.py FOLDER broker ...

FOLDER/PID.json has the current number of asyncio tasks. To find the cause of a leak, read FOLDER/PID.jsonl, which gets
the commonest tasks and objects every two minutes. The probe collects no garbage, because users' servers would not.
"""

import asyncio
import ctypes
import gc
import json
import os
import sys
import threading
import time
from collections import Counter
from importlib import import_module
from itertools import chain, count
from math import inf
from pathlib import Path
from typing import Any

from soak import plants

INTERVAL_S = 5.0
INTERVALS_PER_CENSUS = 24
TYPES_MAX = 200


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
        "malloc_bytes": _malloc_bytes(),
        "collections": [generation["collections"] for generation in gc.get_stats()],
        "objects": {f"{kind.__module__}.{kind.__qualname__}": number for kind, number in types.most_common(TYPES_MAX)},
    }


class _MallocInfo(ctypes.Structure):
    _fields_ = (("values", ctypes.c_size_t * 10),)


def _malloc_bytes() -> dict[str, int]:
    """Returns what glibc has handed out, and what it keeps free. Only the former grows with a leak."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    _, _, _, _, mapped, _, _, used, free, _ = mallinfo().values
    return {"used": mapped + used, "free": free}


def shorten_histories(command: str) -> None:
    """Lowers the limits that have no setting, and that a light load would take hours or days to reach.

    Until then these histories grow like leaks, and the code that trims them does not run.
    """
    import_module("magnetar.wire.grpc_environment")  # It must come before gRPC, as it does in `main`.
    if command == "metadata":
        import_module("magnetar.metadata.server.retention").Retention.__init__.__kwdefaults__["history_s"] = 300.0
    elif command == "broker":
        import_module("magnetar.shard.state_table").StateLog.__init__.__kwdefaults__["rewrite_bytes_min"] = 4 << 10
        import_module("magnetar.catalog.layout").RESHARDS_KEPT = 6
        import_module("magnetar.native.parts").CACHE_BYTES_MAX = 2 << 20
    elif command == "standalone":
        import_module("magnetar.metadata.backends.sqlite").SqliteStore.open.__kwdefaults__["history_changes_max"] = 1000
    elif command == "run":
        import_module("magnetar.pipelines._state.store").LOG_BYTES_MIN = 32 << 10


def allow_delays() -> None:
    """Lets `Deployment.delay_commits` slow this bookie down."""
    [folder] = (one.removeprefix("data_dir=") for one in sys.argv if one.startswith("data_dir="))
    import_module("performance.slow_bookie").limit_commits(inf, Path(f"{folder}.fsync_s"))


if __name__ == "__main__":
    from magnetar.cli.main import main

    probe_every_loop(Path(sys.argv.pop(1)))
    shorten_histories(sys.argv[1])
    if sys.argv[1] == "bookie":
        allow_delays()
    if sys.argv[1] == "broker":
        for name in os.environ.get(plants.VARIABLE, "").split():
            plants.PLANTS[name]()
    main()
