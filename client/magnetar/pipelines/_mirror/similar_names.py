"""Finds the name that a mistyped exclusion was probably meant to have.

Pure: this module does no I/O.
"""

import re
from difflib import SequenceMatcher

TYPO_LENGTH_MIN = 6
"""Shorter names that differ in one letter, such as `hash` and `cash`, are usually different words."""

TYPO_RATIO_MIN = 0.85


def typed_parts(name: str) -> list[str]:
    """Returns the parts of a name in SQL as they were typed, whereas PostgreSQL makes unquoted parts lowercase."""
    parts = re.findall(r'"((?:[^"]|"")*)"|([^."\s]+)', name)
    return [plain or quoted.replace('""', '"') for quoted, plain in parts]


def is_similar(first: str, second: str) -> bool:
    """Returns whether two names differ at most in case, separators, a plural or a typing error."""
    first, second = (re.sub(r"[\W_]", "", one.casefold()).removesuffix("s") for one in (first, second))
    if first == second:
        return True
    if max(len(first), len(second)) < TYPO_LENGTH_MIN or re.findall(r"\d+", first) != re.findall(r"\d+", second):
        return False
    if abs(len(first) - len(second)) > 1:  # `token_id` is another column than `token`.
        return False
    swaps = (first[:at] + first[at + 1] + first[at] + first[at + 2 :] for at in range(len(first) - 1))
    return second in swaps or SequenceMatcher(None, first, second).ratio() >= TYPO_RATIO_MIN
