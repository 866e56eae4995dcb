"""Keeps the module paths and pickles of released versions working.

Some modules have moved since they were released. Existing programs still import from the old paths, and existing
pickles contain the old paths. Two measures keep those imports and pickles working:

1. Each old path is registered as another name of the module that replaced it.
2. Their classes and the functions that unpickle messages keep their old `__module__`. A pickle records that path,
   and a process that has not been upgraded yet can import only the old one.

A result class can gain fields at its end. When an older pickle is loaded, those fields get their defaults.

A module that the package imports lazily must end by calling `keep_compatible`, because a pickle may import it first.
"""

import sys
from dataclasses import MISSING, fields
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, cast

_PACKAGE = "magnetar.client"

MOVED = {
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


def install(package: dict[str, Any]) -> None:
    """Applies the measures to what `magnetar.client` has imported, and makes the other old paths importable."""
    for name in sorted({value.__module__ for value in package.values() if isinstance(value, type)}):
        keep_compatible(name)
    sys.meta_path.append(_OldPaths())


def keep_compatible(module_name: str) -> None:
    """Registers the old path of a module, and lets the classes that it defines read old pickles."""
    module = sys.modules[module_name]
    old = next((old for old, new in MOVED.items() if f"{_PACKAGE}.{new}" == module_name), None)
    if old is not None:
        sys.modules[f"{_PACKAGE}.{old}"] = module
    classes = [name for name, value in vars(module).items() if isinstance(value, type)]
    for name in _PICKLE_FUNCTIONS if old == "copies" else classes:
        value: Any = vars(module).get(name)
        if getattr(value, "__module__", None) != module_name:
            continue
        if getattr(getattr(value, "__setstate__", None), "__module__", "") == "dataclasses":
            value.__setstate__ = _set_state
        if old is not None:
            line = vars(value).get("__firstlineno__")
            value.__module__ = f"{_PACKAGE}.{old}"
            if line is not None:  # Setting the module has removed the line number, which `inspect.getsource` needs.
                value.__firstlineno__ = line


class _OldPaths:
    """Finds and loads an old path whose module has not been imported yet. Python asks it after all other finders."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        package, _, old = name.rpartition(".")
        return ModuleSpec(name, cast("Any", self)) if package == _PACKAGE and old in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Imports the new module before Python registers a placeholder, which that import could otherwise see."""
        spec.loader_state = import_module(f"{_PACKAGE}.{MOVED[spec.name.rpartition('.')[2]]}")

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        replacement = module.__spec__.loader_state
        # Another thread that imports the old path at this moment may already have got the placeholder.
        vars(module)["__getattr__"] = partial(getattr, replacement)
        sys.modules[module.__name__] = replacement


def _set_state(instance: Any, state: list[object]) -> None:
    """Restores a frozen dataclass with slots, which Python pickles as the list of its field values."""
    for index, field in enumerate(fields(instance)):
        if index < len(state):
            object.__setattr__(instance, field.name, state[index])
        elif field.default is not MISSING:
            object.__setattr__(instance, field.name, field.default)
        elif field.default_factory is not MISSING:
            object.__setattr__(instance, field.name, field.default_factory())
