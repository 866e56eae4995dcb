"""Keeps the module paths and pickles of released versions working.

Some modules have moved since they were released. Existing programs still import from the old paths, and existing
pickles contain the old paths. Two measures keep those imports and pickles working:

1. Each old path is registered as another name of the module that replaced it.
2. Exported classes and the functions that unpickle messages keep their old `__module__`. A pickle records that path,
   and a process that has not been upgraded yet can import only the old one.

A result class can gain fields at its end. When an older pickle is loaded, those fields get their defaults.
"""

from __future__ import annotations

import sys
from dataclasses import MISSING, fields, is_dataclass
from importlib import import_module
from types import ModuleType
from typing import Any

_MOVED = {
    "access": "_admin.access",
    "admin_results": "_admin.results",
    "batching": "_producer.batching",
    "causes": "_admin.causes",
    "copies": "message",
    "dead_letters": "_core.dead_letters",
    "ledger_verification": "_admin.ledger_verification",
    "located": "_admin.locate",
    "nacks": "_fetcher.nacks",
    "peeked": "_admin.peek",
    "policies": "_admin.policies",
    "rebalance_results": "_admin.rebalance_results",
    "rebalancing": "_admin.rebalance",
    "receipts": "_producer.receipts",
    "schema_registry": "_schema.registry",
    "traffic": "_admin.traffic",
}
"""The old and the new path of each module, relative to `magnetar.client`."""

_PICKLE_FUNCTIONS = ("unpickled", "unpickled_one")


def register_old_paths(package: ModuleType) -> None:
    """Adds the old module paths to `magnetar.client`, after it has imported the names that it exports."""
    for old, new in _MOVED.items():
        module = import_module(f"{package.__name__}.{new}")
        old_path = f"{package.__name__}.{old}"
        sys.modules[old_path] = module
        setattr(package, old, module)
        for name in _PICKLE_FUNCTIONS if old == "copies" else package.__all__:
            value = getattr(module, name, None)
            if getattr(value, "__module__", None) == module.__name__:
                value.__module__ = old_path


def accept_old_pickles(package: ModuleType) -> None:
    """Lets the exported dataclasses load pickles that were written before their last fields were added."""
    for name in package.__all__:
        value = getattr(package, name)
        if is_dataclass(value) and getattr(vars(value).get("__setstate__"), "__module__", "") == "dataclasses":
            value.__setstate__ = _set_state  # type: ignore[union-attr]


def _set_state(instance: Any, state: list[object]) -> None:
    """Restores a frozen dataclass with slots, which Python pickles as the list of its field values."""
    for index, field in enumerate(fields(instance)):
        if index < len(state):
            object.__setattr__(instance, field.name, state[index])
        elif field.default is not MISSING:
            object.__setattr__(instance, field.name, field.default)
        elif field.default_factory is not MISSING:
            object.__setattr__(instance, field.name, field.default_factory())
