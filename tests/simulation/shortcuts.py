"""Speeds up the simulator by skipping work that cannot affect a run.

All simulated processes share one interpreter, so they can share decoded records and built keys. There are no threads,
so their metrics need no locks.
"""

from functools import lru_cache
from typing import Any

from prometheus_client import Counter
from prometheus_client.values import MutexValue

from magnetar.metadata.model import codec, keyspace

REMEMBERED = 20_000
"""Results of each function, so that a run forgets none."""


def take() -> None:
    """Call it before anything imports these functions by name."""
    for name in ("shard", "ledger", "topic", "subscription", "broker", "bookie", "producer", "copy", "operation"):
        _remember(codec, f"decode_{name}")
    _remember(keyspace, "_render")
    _remember(keyspace.Keyspace, "parse")
    _remember(keyspace.Keyspace, "_values")
    MutexValue.inc = _add
    Counter.inc = _count  # type: ignore[method-assign]


def _remember(owner: Any, name: str) -> None:
    setattr(owner, name, lru_cache(REMEMBERED)(getattr(owner, name)))


def _add(self: Any, amount: float) -> None:
    self._value += amount


def _count(self: Any, amount: float = 1, exemplar: None = None) -> None:
    self._value._value += amount
