"""Runs a computation over all ledgers without slowing down the server's clients.

A thread would hold the interpreter lock for milliseconds at a time, and a million decoded records would make the
garbage collector pause the server. For a large cluster, the server therefore passes the undecoded records to a child
process. The child is this module run as a program, and the two exchange pickles through pipes.

The child has a low priority only if no request waits for it. On a saturated machine, a low priority stretches half a
second of CPU time beyond the client's timeout, and each retry would start from the beginning.
"""

import asyncio
import gc
import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from magnetar.metadata.model.codec import DamagedRecord
from magnetar.repair.rebalance.snapshot import EncodedLedgers, LedgerSnapshot

IN_THREAD_LEDGERS_MAX = 2_000
NICENESS = 10


class ComputationFailed(Exception):
    """The child process ended without a result."""


async def compute[T](function: Callable[[LedgerSnapshot], T], snapshot: LedgerSnapshot, *, can_wait: bool = False) -> T:
    """Returns `function(snapshot)`. The function and its result must be picklable.

    With `can_wait`, the child process gives way to all other processes.

    Raises DamagedRecord or ComputationFailed.
    """
    ledgers = snapshot.ledgers
    if not isinstance(ledgers, EncodedLedgers) or ledgers.count <= IN_THREAD_LEDGERS_MAX:
        return await asyncio.to_thread(function, snapshot)
    header = function, replace(snapshot, ledgers=replace(ledgers, pages=[]))
    # The search path is passed on, so that the child runs the same code as this process.
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    command = sys.executable, "-P", "-m", __name__, str(NICENESS if can_wait else 0)
    child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)  # noqa: ASYNC220
    try:
        result: T | DamagedRecord = await asyncio.to_thread(_exchange, child, [header, *ledgers.pages])
    finally:
        child.kill()
    if isinstance(result, DamagedRecord):
        raise result
    return result


def _exchange(child: subprocess.Popen[bytes], parts: list[object]) -> Any:
    assert child.stdin is not None
    assert child.stdout is not None
    with suppress(BrokenPipeError), child.stdin:
        for part in parts:
            pickle.dump(part, child.stdin)
    with child.stdout:
        output = child.stdout.read()
    if code := child.wait():
        raise ComputationFailed(f"the planning process failed: check the server's log and memory (exit_code=`{code}`)")
    return pickle.loads(output)


def _main() -> None:
    with suppress(OSError):  # A system call filter may forbid this.
        os.nice(int(sys.argv[1]))
    gc.disable()
    with suppress(OSError):  # If memory runs out, Linux should kill this process rather than the server.
        Path("/proc/self/oom_score_adj").write_text("1000")
    function, snapshot = pickle.load(sys.stdin.buffer)
    with suppress(EOFError):
        while True:
            snapshot.ledgers.pages.append(pickle.load(sys.stdin.buffer))
    try:
        result = function(snapshot)
    except DamagedRecord as damage:
        result = damage
    pickle.dump(result, sys.stdout.buffer)


if __name__ == "__main__":
    _main()
