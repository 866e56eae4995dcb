r"""Translates the Unicode categories in the patterns of a JSON Schema, such as `\p{L}`, which Python's `re` lacks.

Pure: this module does no I/O.
"""

from __future__ import annotations

import re
import sys
import unicodedata
from functools import cache
from itertools import groupby
from typing import Any

_SCHEMAS_BY_NAME = ("properties", "patternProperties", "$defs", "definitions", "dependentSchemas", "dependencies")
_VALUES = ("const", "enum", "default", "examples")
_LONG_NAMES = {
    "Letter": "L",
    "Uppercase_Letter": "Lu",
    "Lowercase_Letter": "Ll",
    "Mark": "M",
    "Number": "N",
    "Decimal_Number": "Nd",
    "Punctuation": "P",
    "Symbol": "S",
    "Separator": "Z",
    "Other": "C",
}
_ESCAPE = re.compile(r"\\(?P<sign>[pP])\{(?:gc=|General_Category=)?(?P<name>\w+)\}|\\.", re.DOTALL)
_ESCAPE_OR_CLASS = re.compile(rf"{_ESCAPE.pattern}|\[(?:\\.|[^\\\]])*\]", re.DOTALL)


class _Translated(str):
    """A translated pattern, which error messages show as it was written."""

    original: str

    def __repr__(self) -> str:
        return repr(self.original)


def with_python_patterns(schema: Any) -> Any:
    """Returns a copy of a parsed schema with translated patterns. Other properties, such as scripts, stay invalid."""
    if isinstance(schema, list):
        return list(map(with_python_patterns, schema))
    if not isinstance(schema, dict):
        return schema
    found = dict(schema)
    for keyword, value in schema.items():
        if keyword == "pattern" and isinstance(value, str):
            found[keyword] = _translated(value)
        elif keyword in _SCHEMAS_BY_NAME and isinstance(value, dict):
            names = [_translated(name) if keyword == "patternProperties" else name for name in value]
            found[keyword] = dict(zip(names, map(with_python_patterns, value.values()), strict=True))
        elif keyword not in _VALUES:
            found[keyword] = with_python_patterns(value)
    return found


def _translated(pattern: str) -> str:
    def replaced(match: re.Match[str]) -> str:
        return _ESCAPE.sub(_ranges, f"[{match[0]}]" if match["name"] else match[0])

    found = _Translated(_ESCAPE_OR_CLASS.sub(replaced, pattern))
    found.original = pattern
    return pattern if found == pattern else found


def _ranges(escape: re.Match[str]) -> str:
    """Returns the contents of a character class for a category, and any other escape unchanged."""
    name = _LONG_NAMES.get(escape["name"], escape["name"])
    if not name or not any(category.startswith(name) for category, _, _ in _categories()):
        return escape[0]
    groups = groupby(_categories(), lambda run: run[0].startswith(name))
    chosen = [list(runs) for is_member, runs in groups if is_member == (escape["sign"] == "p")]
    return "".join(rf"\U{runs[0][1]:08x}-\U{runs[-1][2]:08x}" for runs in chosen)


@cache
def _categories() -> list[tuple[str, int, int]]:
    """Returns each run of code points that have the same category, as (category, first, last)."""
    runs, first = [], 0
    for category, members in groupby(map(unicodedata.category, map(chr, range(sys.maxunicode + 1)))):
        end = first + sum(1 for _ in members)
        runs.append((category, first, end - 1))
        first = end
    return runs
