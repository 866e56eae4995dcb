"""Decides whether a message matches a search. Whatever a page shows of a message matches as it is shown.

Pure: this module does no I/O.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

from magnetar.console.data.conditions import Conditions
from magnetar.console.data.decoding import NO_KEY, decoded_key, indented
from magnetar.text.format import printable, printable_lines

_HEX = re.compile(r"[0-9a-f]{2}( [0-9a-f]{2})*")
_WORD = re.compile(r"\w*", re.ASCII)


@dataclass(frozen=True)
class Filter:
    """What a message must have. An empty value matches anything.

    Attributes:
        contains: Text in the payload, or in one of the forms in which pages show it.
        is_hex: Whether the page shows all payloads as hex, and not only those that it cannot decode.
    """

    key: str = ""
    contains: str = ""
    properties: Conditions = ()
    fields: Conditions = ()
    is_hex: bool = False

    @property
    def exact_key(self) -> str:
        """The only key that can match, or "" if the text may also be the way in which pages show another key."""
        is_ambiguous = self.key == NO_KEY or self.key.startswith("0x") or "\\" in self.key
        return "" if is_ambiguous else self.key

    def has_key(self, key: str | bytes | None) -> bool:
        return not self.key or self.key in (key, printable(decoded_key(key)))

    def has_text(self, payload: bytes, value: bytes | None = None) -> bool:
        """`value` is the payload decoded to JSON with its schema, if it has one."""
        if any(form in payload or form in (value or b"") for form in self._encoded):
            return True
        if (self.is_hex or value is None) and _HEX.fullmatch(self._words) and bytes.fromhex(self._words) in payload:
            return self.is_hex or not _is_utf8(payload)
        if _WORD.fullmatch(self.contains):  # No form changes a word, and formatting every payload is slow.
            return False
        return any(self._words in " ".join(text.split()) for text in _shown(value or payload) if self._words)

    @cached_property
    def _encoded(self) -> set[bytes]:
        """Python's JSON escapes every character outside ASCII, but pages show those characters as they are."""
        return {self.contains.encode(errors="replace"), json.dumps(self.contains)[1:-1].encode()}

    @cached_property
    def _words(self) -> str:
        """A browser changes the line breaks of a text that is pasted into a field."""
        return " ".join(self.contains.split())


def _is_utf8(payload: bytes) -> bool:
    return payload.decode(errors="ignore").encode() == payload


def _shown(payload: bytes) -> Iterator[str]:
    """Yields the payload as the list shows it, and as the message's own page does."""
    text = payload.decode(errors="replace")
    yield printable(text)
    if text.startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            text = indented(text)
    yield printable_lines(text)
