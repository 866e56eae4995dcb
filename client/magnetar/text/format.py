"""Numbers and texts for people, the same in the console and on the command line. Pure."""

from __future__ import annotations


def number_of(number: int, one: str, many: str = "") -> str:
    """1, "ledger" -> "1 ledger"; 2 -> "2 ledgers", or with `many` as the plural."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def human_bytes(size_bytes: int) -> str:
    """1536 -> "1.5 KiB"."""
    if size_bytes < 1024:
        return f"{size_bytes} B"
    size = float(size_bytes)
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        size /= 1024
        if size < 1023.95:
            return f"{size:.1f} {unit}"
    return f"{size / 1024:.1f} PiB"


def human_seconds(seconds: float) -> str:
    """93.4 -> "1 min 33 s"."""
    if seconds < 60:
        return f"{seconds:.1f} s"
    whole = int(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    if whole < 86400:
        return f"{whole // 3600} h {whole % 3600 // 60} min"
    return f"{whole // 86400} d {whole % 86400 // 3600} h"


def rough_period(seconds: float) -> str:
    """The largest unit alone: 100000 -> "28 h"; 700000 -> "8 days"."""
    for unit, size_s in (("weeks", 7 * 86400), ("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size_s:
            return f"{seconds / size_s:.0f} {unit}"
    return "1 min"


def printable(text: str) -> str:
    """The text with escapes for line ends and control characters: some of it comes from users, and a terminal would
    obey it, and a browser turn the text round."""
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text)


def printable_lines(text: str) -> str:
    """As `printable`, but line ends stay."""
    return "\n".join(map(printable, text.split("\n")))
