"""Summarizes the Python functions of queries, so that the next start can tell whether they were edited.

One digest covers the source of a function. A second covers what the function names, at any depth: plain values such as
numbers, texts and containers of them, and the functions, classes and modules of the program. Installed libraries, the
contents of files, and objects such as connections are left out. The program can be installed too, so the package that
defines the function is never a library.

Version 0.4.0 left out time zones, arrays, mapping proxies, slots and private class attributes. If a function names such
values, the second digest has a further word that covers them, so that its first word still matches older records.
"""

import dataclasses
import dis
import inspect
import re
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from hashlib import sha256
from itertools import chain
from textwrap import dedent
from types import (
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

VALUES_MAX = 1_000_000
ARRAY_BYTES_MAX = 64 << 20
DEPTH_MAX = 50
"""Further, larger or deeper values do not count."""

_PLAIN = (type(None), int, float, complex, str, Decimal, Fraction, UUID, range, date, time, timedelta)
_PRIVATE = (*_PLAIN, bytes, tuple, list, dict, set, frozenset, re.Pattern, tzinfo, property)
_LIBRARY = sysconfig.get_path("stdlib")


def source_digest(code: Any) -> str:
    """Returns a digest of the source of a function or class without blank and comment lines, or "" if it has none."""
    try:
        lines = inspect.getsource(code).splitlines()
    except OSError, TypeError:
        return ""
    text = "\n".join(line.rstrip() for line in lines if line.strip() and not line.lstrip().startswith("#"))
    return _digest(dedent(text))


def uses_digest(function: Any) -> str:
    """Returns a digest of the current values of the constants and helpers that a function names."""
    code = getattr(inspect.unwrap(function.func if isinstance(function, partial) else function), "__code__", None)
    package = package_of(code.co_filename) if code else None
    return " ".join(dict.fromkeys(_Walk(package, is_wide).digest(function, ()) for is_wide in (False, True)))


def is_same_use(before: str, now: str) -> bool:
    """Compares two results of `uses_digest` by the words that both have."""
    return all(one == other for one, other in zip(before.split(" "), now.split(" "), strict=False))


class _Walk:
    """Visits each function and class once, in an order that is the same in every process."""

    def __init__(self, package: str | None, is_wide: bool) -> None:
        self._package = package
        self._is_wide = is_wide
        self._seen: dict[int, Any] = {}
        self._left = VALUES_MAX

    def digest(self, value: Any, names: Iterable[str], depth: int = 0) -> str:
        """Summarizes a value. `names` are the attributes that the code which names the value may read."""
        self._left -= 1
        if self._left < 0 or depth > DEPTH_MAX or _is_proxy(value):
            return ""
        if isinstance(value, Enum):
            return _digest(f"{value.name} {self.digest(value.value, (), depth + 1)}")
        if isinstance(value, bytes):
            return _digest(value.hex())
        if isinstance(value, _PLAIN):
            return _digest(hex(value) if isinstance(value, int) else f"{type(value).__name__} {value}")
        if isinstance(value, set | frozenset):  # Their order differs between processes, so none may be cut off.
            depth = max(depth + 1, DEPTH_MAX - 2)
            digests = (_Walk(self._package, self._is_wide).digest(one, (), depth) for one in value)
            return _digest(" ".join(sorted(digests)))
        if id(value) in self._seen:
            return ""
        if not isinstance(value, tuple | ModuleType):
            self._seen[id(value)] = value
        names = tuple(names)
        further = _further_parts(value, self._package) if self._is_wide else ()
        parts = chain(_parts(value, names, self._package), ((part, names) for part in further))
        return _digest(" ".join(self.digest(part, used, depth + 1) for part, used in parts))


def _parts(value: Any, names: tuple[str, ...], package: str | None) -> Iterator[tuple[Any, tuple[str, ...]]]:
    """Yields the values that make up a value, each with the attributes that may be read from it."""
    parts: Iterable[Any] = ()
    if isinstance(value, FunctionType) and is_own(value.__code__.co_filename, package):
        yield from _named_by(value)
    elif isinstance(value, dict):
        parts = (part for item in value.items() for part in item)
    elif isinstance(value, list | tuple):
        parts = value
    elif isinstance(value, re.Pattern):
        parts = value.pattern, value.flags
    elif isinstance(value, partial):
        parts = value.func, value.args, value.keywords
    elif isinstance(value, MethodType):
        parts = value.__func__, value.__self__
    elif isinstance(value, ModuleType):
        if is_own(vars(value).get("__file__"), package):
            parts = [vars(value)[name] for name in names if name in vars(value)]
    elif isinstance(value, type):
        members = [one for base in value.__mro__ if _is_own_class(base, package) for one in _members(base)]
        parts = [one for name, one in members if not name.startswith("_") or isinstance(one, FunctionType)]
    elif isinstance(value, staticmethod | classmethod):
        parts = [value.__func__]
    elif isinstance(value, property):
        parts = [value.fget]
    elif dataclasses.is_dataclass(value) and _is_own_class(type(value), package):
        parts = [type(value), *(getattr(value, one.name, None) for one in dataclasses.fields(value))]
    elif isinstance(value, SimpleNamespace) or _is_own_class(type(value), package):
        parts = type(value), getattr(value, "__dict__", None)
    elif callable(value):  # Decorators such as `functools.cache` keep the function here.
        parts = [inspect.getattr_static(value, "__wrapped__", None)]
    yield from ((part, names) for part in parts)


def _members(kind: type) -> Iterator[tuple[str, Any]]:
    """Returns the attributes of a class without the changes that Python has made to them since version 3.11.

    The records of earlier releases then still match. The function for annotations would also add the class's line
    number to the digest.
    """
    members = dict(vars(kind))
    members.pop("__annotate_func__", None)
    members.pop("__replace__", None)
    if isinstance(next_value := members.get("_generate_next_value_"), staticmethod):
        members["_generate_next_value_"] = next_value.__func__
    names = list(members)
    if _is_generated(members.get("__hash__")):  # It was the last method that a dataclass got, and is now the first.
        last = max(index for index, name in enumerate(names) if _is_generated(members[name]))
        names.insert(last, names.pop(names.index("__hash__")))
    return ((name, members[name]) for name in names)


def _is_generated(member: Any) -> bool:
    code = getattr(inspect.unwrap(member), "__code__", None) if isinstance(member, FunctionType) else None
    return code is not None and code.co_filename == "<string>"


def _further_parts(value: Any, package: str | None) -> Iterable[Any]:
    """Returns the values that `_parts` must leave out, because the digests of 0.4.0 lack them."""
    kind = type(value)
    if isinstance(value, ZoneInfo | timezone) or str(kind.__module__).partition(".")[0] == "pytz":
        return [str(value)] if isinstance(value, tzinfo) else []
    if isinstance(value, MappingProxyType):
        return chain.from_iterable(value.items())
    if kind.__module__ == "numpy" and hasattr(kind, "tobytes") and value.nbytes <= ARRAY_BYTES_MAX:
        contents = value.tolist() if value.dtype.hasobject else sha256(value.tobytes()).hexdigest()
        return value.shape, str(value.dtype), contents
    owner = value if isinstance(value, type) else kind
    members = [one for base in owner.__mro__ if _is_own_class(base, package) for one in vars(base).items()]
    if value is owner:
        private = (one for name, one in members if name.startswith("_") and not name.endswith("_"))
        return [one for one in private if isinstance(one, _PRIVATE)]
    if dataclasses.is_dataclass(value):
        return []
    return [getattr(value, name, None) for name, one in members if isinstance(one, MemberDescriptorType)]


def _named_by(function: FunctionType) -> Iterator[tuple[Any, tuple[str, ...]]]:
    codes = list(_with_nested(function.__code__))
    names = tuple(sorted({name for code in codes for name in code.co_names}))
    loaded = {one.argval for code in codes for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL"}
    values = [source_digest(function.__code__), function.__defaults__, function.__kwdefaults__]
    values += [function.__globals__[name] for name in sorted(loaded) if name in function.__globals__]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            values.append(cell.cell_contents)
    return ((value, names) for value in values)


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for one in code.co_consts:
        if isinstance(one, CodeType):
            yield from _with_nested(one)


def _is_proxy(value: Any) -> bool:
    """Returns whether `isinstance` could run code, as it does for Django's lazy settings."""
    return any("__class__" in vars(base) for base in type(value).__mro__[:-1])


def _is_own_class(kind: type, package: str | None) -> bool:
    try:
        return is_own(inspect.getfile(kind), package)
    except OSError, TypeError:
        return False


def is_own(file: str | None, package: str | None) -> bool:
    """Returns whether a file belongs to the program, which may be this installed package, instead of a library."""
    if file and (installed := package_of(file)):
        return installed == package
    return bool(file and not file.startswith(("<", _LIBRARY)))


def package_of(file: str) -> str | None:
    """Returns the name of the installed top-level package or module that has a file, or None."""
    found = re.search(r"[/\\](?:site|dist)-packages[/\\]([^/\\]+)", file)
    return found[1] if found else None


def _digest(text: str) -> str:
    return sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]
