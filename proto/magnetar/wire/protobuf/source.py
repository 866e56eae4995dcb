"""Adapts `.proto` text that schema registries accept to protoc, which is stricter.

1. Custom options are blanked out. Registries do not require their definitions, and they do not affect decoding.
2. Java's serialisers write the entry types of maps as messages with `option map_entry`, which protoc forbids. The
   option is replaced by `ENTRY_MARK`, which `compiler.py` converts back after protoc has run.

Line numbers do not change, so protoc's errors point into the user's text.

Pure: this module does no I/O.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

ENTRY_MARK: Final = "no_standard_descriptor_accessor"
"""The message option that temporarily replaces `map_entry`. It has no effect on the wire format."""

# An unterminated string or comment is matched as one token. Otherwise the search would restart at each later quote.
_TOKEN = re.compile(
    r"""//[^\n]*|/\*.*?(?:\*/|\Z)|(?P<code>"(?:[^"\\\n]|\\.)*+"?|'(?:[^'\\\n]|\\.)*+'?|\w+|\S)""", re.DOTALL
)
_DEPTH = {"{": 1, "[": 1, "(": 1, "}": -1, "]": -1, ")": -1}


class Source(NamedTuple):
    """The text for protoc, and the custom options that were removed from it, without their formatting."""

    text: str
    custom_options: tuple[str, ...]
    has_map_entries: bool


def adapt_source(text: str) -> Source:
    """Returns the text as protoc accepts it. Invalid text is passed on, so that protoc reports the error."""
    text = text.removeprefix("\ufeff")
    matches = [match for match in _TOKEN.finditer(text) if match.lastgroup]
    tokens = [match[0] for match in matches]
    result, options, has_entries = list(tokens), list[str](), False
    at = 0
    while at < len(tokens):
        pair, end = tokens[at : at + 2], at
        if pair == ["option", "map_entry"]:
            result[at + 1], has_entries = ENTRY_MARK, True
        elif pair == ["option", "("]:
            end = _find(tokens, at, (";",))
            options.append(" ".join(tokens[at + 1 : end]))
            result[at : end + 1] = [""] * len(result[at : end + 1])
        elif pair[0] == "option" and tokens[at + 2 : at + 3] == ["="]:
            end = _find(tokens, at, (";",))
        elif pair[0] == "[":
            end = _remove_from_list(tokens, result, at, options)
        at = end + 1
    pieces, position = [], 0
    for match, token in zip(matches, result, strict=True):
        # Comments and tabs are dropped, so that the columns in protoc's errors are byte offsets.
        gap = text[position : match.start()]
        pieces += ["\n" * gap.count("\n") or (" " if gap else ""), token]
        position = match.end()
    return Source("".join(pieces), tuple(options), has_entries)


def _remove_from_list(tokens: Sequence[str], result: list[str], start: int, options: list[str]) -> int:
    """Blanks out the custom options in the brackets that open at `start`, and returns where the brackets close."""
    at, kept = start, 0
    while at < len(tokens) and tokens[at] != "]":
        end = _find(tokens, at + 1, (",", "]"))
        if tokens[at + 1 : at + 2] == ["("]:
            options.append(" ".join(tokens[at + 1 : end]))
            result[at:end] = [""] * (end - at)
        else:
            result[at] = "," if kept else "["
            kept += 1
        at = end
    if not kept and at < len(tokens):
        result[at] = ""
    return at


def _find(tokens: Sequence[str], start: int, wanted: Sequence[str]) -> int:
    """Returns the index of the next wanted token outside of brackets, or the number of tokens if there is none."""
    depth = 0
    for at in range(start, len(tokens)):
        if depth == 0 and tokens[at] in wanted:
            return at
        depth += _DEPTH.get(tokens[at], 0)
    return len(tokens)
