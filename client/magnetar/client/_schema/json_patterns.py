r"""Translates the ECMA-262 syntax in the patterns of a JSON Schema that Python's `re` lacks, such as `\p{L}`.

A pattern that is valid in Python keeps its Python meaning, because released programs rely on it.

Pure: this module does no I/O.
"""

import re
import sys
import unicodedata
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from itertools import groupby
from typing import Any

_SCHEMAS_BY_NAME = ("properties", "patternProperties", "$defs", "definitions", "dependentSchemas", "dependencies")
_VALUES = ("const", "enum", "default", "examples")
_LONG_NAMES = {
    "Letter": "L", "Cased_Letter": "LC", "Uppercase_Letter": "Lu", "Lowercase_Letter": "Ll", "Titlecase_Letter": "Lt",
    "Modifier_Letter": "Lm", "Other_Letter": "Lo", "Mark": "M", "Combining_Mark": "M", "Nonspacing_Mark": "Mn",
    "Spacing_Mark": "Mc", "Enclosing_Mark": "Me", "Number": "N", "Decimal_Number": "Nd", "digit": "Nd",
    "Letter_Number": "Nl", "Other_Number": "No", "Punctuation": "P", "punct": "P", "Connector_Punctuation": "Pc",
    "Dash_Punctuation": "Pd", "Open_Punctuation": "Ps", "Close_Punctuation": "Pe", "Initial_Punctuation": "Pi",
    "Final_Punctuation": "Pf", "Other_Punctuation": "Po", "Symbol": "S", "Math_Symbol": "Sm", "Currency_Symbol": "Sc",
    "Modifier_Symbol": "Sk", "Other_Symbol": "So", "Separator": "Z", "Space_Separator": "Zs", "Line_Separator": "Zl",
    "Paragraph_Separator": "Zp", "Other": "C", "Control": "Cc", "cntrl": "Cc", "Format": "Cf", "Surrogate": "Cs",
    "Private_Use": "Co", "Unassigned": "Cn",
}  # fmt: skip
_EQUIVALENTS = {"[^]": r"[\s\S]", "[]": r"[^\s\S]"}
_RANGES = {r"\p{ASCII}": r"\x00-\x7f", r"\P{ASCII}": r"\x80-\U0010ffff", r"\p{Any}": r"\x00-\U0010ffff"}
_ESCAPE = re.compile(
    r"\\(?P<sign>[pP])\{(?:gc=|General_Category=)?(?P<name>\w+)\}"
    r"|\\u(?P<high>[dD][89abAB][0-9a-fA-F]{2})\\u(?P<low>[dD][c-fC-F][0-9a-fA-F]{2})"
    r"|\\u\{(?P<code>[0-9a-fA-F]{1,8})\}|\\c(?P<control>[a-zA-Z])|\\.",
    re.DOTALL,
)
_TOKEN = re.compile(rf"\\k<(?P<group>[\w$]+)>|{_ESCAPE.pattern}|\[(?:\\.|[^\\\]])*\]|\(\?<(?P<new>[\w$]+)>", re.DOTALL)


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
    with suppress(re.error, OverflowError):
        re.compile(pattern)
        return pattern
    # The patterns of `patternProperties` are the keys of one dict, and the validator joins them into one expression.
    # The tag keeps both the patterns and the names of their groups distinct.
    tag = sha256(ascii(pattern).encode()).hexdigest()[:16]
    found = _Translated(_TOKEN.sub(partial(_python_token, tag), pattern) + f"(?#{tag})")
    found.original = pattern
    return found


def _python_token(tag: str, token: re.Match[str]) -> str:
    if group := token["group"] or token["new"]:
        name = f"_{tag}{group.encode().hex()}"
        # In ECMA-262, a reference to a group that has not matched matches the empty string.
        return f"(?P<{name}>" if token["new"] else f"(?({name})(?P={name}))"
    return _EQUIVALENTS.get(token[0]) or _ESCAPE.sub(_python_escape, f"[{token[0]}]" if token["name"] else token[0])


def _python_escape(escape: re.Match[str]) -> str:
    if escape["high"]:
        return bytes.fromhex(escape["high"] + escape["low"]).decode("utf-16-be")
    if escape["code"]:
        return rf"\U{escape['code']:0>8}"
    if escape["control"]:
        return rf"\x{ord(escape['control']) % 32:02x}"
    return (_RANGES.get(escape[0]) or _ranges(escape)) if escape["name"] else escape[0]


def _ranges(escape: re.Match[str]) -> str:
    """Returns the contents of a character class for a category, and any other property unchanged."""
    name = _LONG_NAMES.get(escape["name"], escape["name"])
    prefixes = ("Lu", "Ll", "Lt") if name == "LC" else (name,)
    if not any(category.startswith(prefixes) for category, _, _ in _categories()):
        return escape[0]
    groups = groupby(_categories(), lambda run: run[0].startswith(prefixes))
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
