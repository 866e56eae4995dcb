"""Lets a package export names without importing their modules until a program uses them."""

from collections.abc import Callable, Container, Sequence
from importlib import import_module
from typing import Any


def exports(
    package: dict[str, Any], modules: Sequence[str], submodules: Container[str] = ()
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Returns the functions `__getattr__` and `__dir__` for the package with these globals.

    Args:
        modules: The modules, relative to the package, that have the missing names of its `__all__`.
        submodules: The modules that are attributes of the package even if the program has not imported them.
    """
    prefix = package["__name__"]

    def find(name: str) -> Any:
        if name in submodules:
            return import_module(f"{prefix}.{name}")
        for module in modules if name in package["__all__"] else ():
            if (value := getattr(import_module(f"{prefix}.{module}"), name, None)) is not None:
                return package.setdefault(name, value)
        raise AttributeError(f"module {prefix!r} has no attribute {name!r}")

    return find, lambda: sorted({*package, *package["__all__"]})
