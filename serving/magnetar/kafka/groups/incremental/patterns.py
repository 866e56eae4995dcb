"""Compiles the regular expressions with which consumers subscribe. Kafka defines their syntax as that of RE2.

Python's `re` backtracks, so one pattern could block the broker for years. Patterns are therefore run by the Rust
library `regex`, which pydantic provides. It takes time proportional to the size of the pattern times the length of the
name. This module limits that size, and rewrites the constructs that the two syntaxes interpret differently.

Topic names are ASCII, so classes and ranges are reduced to ASCII. A class that spans Unicode takes milliseconds to
compile if the pattern ignores case, and a pattern can have thousands of classes.

Pure: this module does no I/O.
"""

import re
from collections.abc import Callable, Iterator

from pydantic_core import SchemaError, SchemaValidator, core_schema

SIZE_MAX = 10_000
"""The maximum length of a pattern, both as it is written and with its counted repetitions written out."""

UNICODE_CLASS_SIZE = 500
"""The size of a class such as `\\pL`, which compiles to hundreds of states."""

_ESCAPE = r"\\[pPx]\{\^?\w{1,40}\}|\\[pP]\w|\\x\w\w|\\."
_TOKEN = re.compile(
    rf"\\Q(?P<quoted>.*?)(?:\\E|\Z)|(?P<escape>{_ESCAPE})|(?P<set>\[\^?+\]?+(?:\[:\^?[a-z]+:\]|\\.|[^]\\])*+\]?)"
    r"|(?P<count>\{(?P<least>[0-9]{1,9})(?:,(?P<most>[0-9]{0,9}))?\})"
    r"|(?P<flags>\(\?[imsU-]+\))|(?P<open>\((?:\?(?:[imsU-]*:|P?<\w+>))?)|.",
    re.DOTALL | re.ASCII,
)
_IN_SET = re.compile(rf"\[:\^?[a-z]+:\]|(?P<low>{_ESCAPE}|.)(?:-(?P<high>{_ESCAPE}|.))?", re.DOTALL | re.ASCII)
_ASCII_CLASSES = {
    r"\d": "[:digit:]",
    r"\D": "[:^digit:]",
    r"\s": "[:space:]",
    r"\S": "[:^space:]",
    r"\w": "[:word:]",
    r"\W": "[:^word:]",
}
_HEX = re.compile(r"\\x\{([0-9a-fA-F]+)\}")
_NOT_ASCII = 0x80


class InvalidPattern(ValueError):
    """A regular expression is malformed or too large. The message is for the client."""


def compile_pattern(pattern: str) -> Callable[[str], bool]:
    """Returns a function that tells whether a whole topic name matches the pattern. Raises InvalidPattern."""
    if len(pattern) > SIZE_MAX:
        raise _too_large()
    translated = "".join(_translate(pattern))
    try:
        schema = core_schema.str_schema(pattern=rf"\A(?:{translated})\z", regex_engine="rust-regex")
        return SchemaValidator(schema).isinstance_python
    except SchemaError as error:
        raise _malformed(str(error).splitlines()[-1].strip().removeprefix("error: ")) from None


def _translate(pattern: str) -> Iterator[str]:
    sizes = [0]  # The size so far of each group that is open.
    last = 0  # The size of the expression that a repetition would apply to.
    for token in _TOKEN.finditer(pattern):
        text = token[0]
        if token["open"]:
            if pattern.startswith("(?", token.start()) and text == "(":
                raise _malformed("look-around and this kind of group are not supported")
            sizes.append(0)
            text = "(?:" if text.endswith(">") else text
        elif text == ")":
            if len(sizes) == 1:
                raise _malformed("unopened group")
            last = sizes.pop() + 1
            sizes[-1] += last
        elif token["count"]:
            repeated = last * max(int(token["least"]), int(token["most"] or 0), 1)
            sizes[-1] += repeated - last
            last = repeated
        elif text in ("*", "+", "?") or token["flags"] or token["quoted"] == "":
            text = "" if token["quoted"] == "" else text
            sizes[-1] += 1
            last += 1
        else:
            last = 1 + UNICODE_CLASS_SIZE * text.lower().count(r"\p")
            sizes[-1] += last + len(token["quoted"] or "")
            text = _atom(token)
        if sizes[-1] > SIZE_MAX:
            raise _too_large()
        yield text


def _atom(token: re.Match[str]) -> str:
    text = token[0]
    if token["quoted"]:
        return "".join(map(_literal, token["quoted"]))
    if token["set"]:
        start = "[^" if text.startswith("[^") else "["
        if not text.endswith("]") or len(text) < len(start) + 2:
            raise _malformed("unclosed character class")
        return start + _IN_SET.sub(_set_item, text[len(start) : -1]) + "]"
    return _character(text) if token["escape"] or text in "{}]" else text


def _set_item(item: re.Match[str]) -> str:
    """Rewrites a character or a range in brackets, where Rust has operators such as `&&` and `--`."""
    if item["low"] is None:
        return _named_class(item[0])
    separator = _literal("-") if item["low"] in _ASCII_CLASSES else "-"
    return separator.join(_character(text) for text in (item["low"], item["high"]) if text)


def _character(text: str) -> str:
    """Rewrites a literal character or an escape sequence."""
    if len(text) == 1 or (len(text) == 2 and not text[1].isalnum()):
        return _literal(text[-1])
    if code := _HEX.fullmatch(text):
        return _literal(chr(min(int(code[1], 16), _NOT_ASCII)))
    return _named_class(_ASCII_CLASSES[text]) if text in _ASCII_CLASSES else text


def _named_class(name: str) -> str:
    return f"[[:ascii:]--{name.replace('^', '')}]" if "^" in name else f"[{name}]"


def _literal(character: str) -> str:
    return rf"\x{{{min(ord(character), _NOT_ASCII):x}}}"


def _malformed(cause: str) -> InvalidPattern:
    return InvalidPattern(f"the regular expression is not valid: use the syntax of RE2 (cause=`{cause}`)")


def _too_large() -> InvalidPattern:
    return InvalidPattern(
        f"the regular expression is too large: shorten it, or use smaller repetition counts (max=`{SIZE_MAX}`)"
    )
