"""Counts everything that a cluster stores or remembers, without knowing what it is.

A series has a name such as `keys PRODUCER` or `broker0 TopicCache._records`. A new kind of record or a new table
becomes a new series by itself.
"""

import asyncio
import gc
import sys
from array import array
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextvars import Context
from types import CodeType, FunctionType, ModuleType
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from prometheus_client.metrics import MetricWrapperBase
from simulation.loop import Process, SimulatedLoop
from simulation.world import World

CONTAINERS = (dict, list, set, frozenset, tuple, deque, bytearray, array)
LEAVES = (str, bytes, int, float, type(None), type, ModuleType, CodeType, Context, SimulatedLoop)
SIMULATED = ("simulation", "testing", "year")
"""The packages of the test's own objects, which lead to other processes."""


def stored(world: World) -> Counter[str]:
    """Counts the metadata, and all that the bookies store."""
    found = Counter[str]()
    for key, item in world.metadata.store._current.items():
        kind = world.keyspace.parse(key)[0].name
        found[f"keys {kind}"] += 1
        found[f"bytes {kind}"] += len(item.value)
    found["leases"] = len(world.metadata.store._leases)
    for name, disk in world.disks.items():
        contents = disk.store._written
        found["disks entries"] += sum(map(len, contents.entries.values()))
        found["disks marks"] += len(contents.marks)
        found["disks meta"] += len(contents.meta)
        found["bytes of the disks' meta"] += sum(map(len, contents.meta.values()))
        found.update(f"disks copy {key[:1].hex()}" for key in world.copies[name]._rows)
    return found


def remembered(loop: SimulatedLoop, process: Process, server: object) -> Counter[str]:
    """Counts the items of all containers that a process can reach from its server object, tasks and timers."""
    process.tasks = [known for known in process.tasks if (task := known()) is not None and not task.done()]
    tasks = [known() for known in process.tasks]
    timers = [timer for _, _, timer in loop._timers if timer.process is process and not timer.cancelled()]
    found = _sizes([("", server), *(("tasks", task) for task in tasks)] + [("timers", one._callback) for one in timers])
    found.update(f"tasks {task.get_coro().__qualname__}" for task in tasks)
    found["timers"] = len(timers)
    return Counter({f"{process.name} {name}": size for name, size in found.items()})


def in_modules() -> Counter[str]:
    """Counts the containers in the product's global variables, which all simulated processes share."""
    modules = [module for name, module in sys.modules.items() if name.startswith("magnetar.")]
    variables = [(f"{one.__name__}.{name}", value) for one in modules for name, value in vars(one).items()]
    found = _sizes(variable for variable in variables if "__" not in variable[0])
    return Counter({f"modules {name}": size for name, size in found.items()})


def _sizes(roots: Iterable[tuple[str, object]]) -> Counter[str]:
    """Adds the length of each container to the attribute through which it was first reached."""
    found, seen, waiting = Counter[str](), {}, deque(roots)
    while waiting:
        name, one = waiting.popleft()
        if isinstance(one, LEAVES) or id(one) in seen or _is_left_out(one):
            continue
        seen[id(one)] = one
        if isinstance(one, CONTAINERS) and not hasattr(one, "_fields"):
            found[name] += len(one)
        waiting.extend(_parts(name, one))
    return found


def _is_left_out(one: object) -> bool:
    """Returns whether the object belongs to the test, or has a limit that Python enforces."""
    if isinstance(one, WeakKeyDictionary | WeakValueDictionary | WeakSet):
        return True  # The containers that keep its items alive are counted.
    if isinstance(one, deque):
        return one.maxlen is not None
    if type(one).__name__ == "_lru_cache_wrapper":
        return one.cache_info().maxsize is not None
    return str(type(one).__module__).startswith(SIMULATED) and not isinstance(one, asyncio.Future)


def _parts(name: str, one: object) -> Iterator[tuple[str, object]]:
    kind = type(one)
    if isinstance(one, FunctionType):
        if not str(one.__module__).startswith(SIMULATED):
            yield from ((one.__qualname__, cell) for cell in one.__closure__ or ())
    elif isinstance(one, MetricWrapperBase):
        yield one._name, dict.fromkeys(vars(one).get("_metrics", ()))
    elif str(kind.__module__).startswith("magnetar.") and not isinstance(one, CONTAINERS):
        slots = [slot for base in kind.__mro__ for slot in vars(base).get("__slots__", ())]
        for attribute in (*slots, *getattr(one, "__dict__", ())):
            if not attribute.startswith("__"):
                yield f"{kind.__name__}.{attribute}", getattr(one, attribute, None)
    else:
        name = one.__qualname__ if asyncio.iscoroutine(one) and hasattr(one, "__qualname__") else name
        yield from ((name, part) for part in gc.get_referents(one))
