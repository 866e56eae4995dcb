"""Decodes a payload or key for display as JSON, text or hex. No user code is run for decoding.

Pure: this module does no I/O.
"""

import json
from dataclasses import dataclass
from typing import Literal, TypeAlias

Decoding: TypeAlias = Literal["auto", "json", "utf-8", "hex"]
DECODINGS: tuple[Decoding, ...] = ("auto", "json", "utf-8", "hex")

NO_KEY = "-"
SHOWN_BYTES_MAX = 4096
"""Bytes of a payload that a page shows. The full payload is available as a download."""


@dataclass(frozen=True, slots=True)
class Decoded:
    """Text to display. `note` explains that it is truncated, or why it is not in the requested format."""

    text: str
    note: str = ""


def decoded(payload: bytes, wanted: Decoding = "auto", size_bytes: int = 0) -> Decoded:
    """Decodes the start of a payload.

    Args:
        wanted: The format. `auto` tries indented JSON, then text, then hex.
        size_bytes: The full size, if `payload` is already truncated.
    """
    size_bytes = max(size_bytes, len(payload))
    start, is_cut = payload[:SHOWN_BYTES_MAX], size_bytes > SHOWN_BYTES_MAX
    cut = f"showing the first {SHOWN_BYTES_MAX:,} of {size_bytes:,} bytes" if is_cut else ""
    if wanted == "hex":
        return Decoded(start.hex(" "), cut)
    text = _text(start, is_cut=is_cut)
    if text is None:
        return Decoded(start.hex(" "), _joined("not UTF-8, shown as hex", cut))
    if wanted == "utf-8" or (wanted == "auto" and not text.startswith(("{", "["))):
        return Decoded(text, cut)
    try:
        return Decoded(indented(text), cut)
    except ValueError, RecursionError:
        return Decoded(text, cut if is_cut or wanted == "auto" else "not JSON, shown as text")


def indented(text: str) -> str:
    """Formats a JSON text. Raises ValueError or RecursionError."""
    return json.dumps(json.loads(text), ensure_ascii=False, indent=2)


def is_binary(payload: bytes) -> bool:
    """Returns whether a payload looks binary. Control characters are checked too, because they are valid UTF-8."""
    start = payload[:SHOWN_BYTES_MAX]
    return _text(start, is_cut=len(payload) > len(start)) is None or any(byte < ord("\t") for byte in start)


def decoded_key(key: str | bytes | None) -> str:
    if key is None:
        return NO_KEY
    return key if isinstance(key, str) else f"0x{key.hex()}"


def _text(start: bytes, *, is_cut: bool) -> str | None:
    """Decodes UTF-8, dropping a partial last character if the bytes are truncated. Returns None if invalid."""
    for end in range(len(start), max(0, len(start) - 4 * is_cut) - 1, -1):
        try:
            return start[:end].decode()
        except UnicodeDecodeError:
            if not is_cut:
                return None
    return None


def _joined(*notes: str) -> str:
    return "; ".join(filter(None, notes))
