"""Formats numbers and text for display, in the same way in the console and on the command line.

Pure: this module does no I/O.
"""


def number_of(number: int, one: str, many: str = "") -> str:
    """Formats a count with its noun, such as "1 ledger" or "2 ledgers". `many` gives an irregular plural."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def human_bytes(size_bytes: int) -> str:
    """Formats a size in binary units. For example, 1536 becomes "1.5 KiB"."""
    if size_bytes < 1024:
        return f"{size_bytes} B"
    size = float(size_bytes)
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        size /= 1024
        if size < 1023.95:
            return f"{size:.1f} {unit}"
    return f"{size / 1024:.1f} PiB"


def human_seconds(seconds: float) -> str:
    """Formats a duration. For example, 93.4 becomes "1 min 33 s"."""
    if seconds < 60:
        return f"{seconds:.1f} s"
    whole = int(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    if whole < 86400:
        return f"{whole // 3600} h {whole % 3600 // 60} min"
    return f"{whole // 86400} d {whole % 86400 // 3600} h"


def rough_period(seconds: float) -> str:
    """Formats a duration in a single large unit. For example, 100000 becomes "28 h" and 700000 becomes "8 days"."""
    for unit, size_s in (("weeks", 7 * 86400), ("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size_s:
            return f"{seconds / size_s:.0f} {unit}"
    return "1 min"


def printable(text: str) -> str:
    """Escapes line breaks and control characters.

    Some text comes from users. A terminal would interpret its control characters, and a browser could reverse the text
    direction.
    """
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text)


def printable_lines(text: str) -> str:
    """Like `printable`, but keeps line breaks."""
    return "\n".join(map(printable, text.split("\n")))


def at_least(text: str, *, is_complete: bool = False, unknown: str = "unknown") -> str:
    """Marks a formatted number as a lower bound, unless it is complete. A lower bound of 0 becomes `unknown`."""
    if is_complete:
        return text
    return unknown if text.partition(" ")[0] == "0" else f"{text} or more"
