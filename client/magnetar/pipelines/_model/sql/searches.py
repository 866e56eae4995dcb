"""Recognises searches for constant text anywhere in a value, such as `msg LIKE '%timeout%'`.

The quotes around a JSON string do not affect such a search, so a query may apply it to a JSON value. An escape still
can: the JSON text of a tab followed by `imeout` contains `timeout`. `RequiredText` checks each string for that.

Pure: this module does no I/O.
"""

import re

_LIKE = re.compile(r"!?~~\*?")
_WORDS = re.compile(r"[\w |:,/=-]+")
"""The regular expressions that only list alternative texts."""


def search_pattern(function: str, text: str, *, ignores_case: bool) -> str | None:
    """Returns a regular expression with which `re.match` does what the function does with this second argument.

    Returns None if the call is not a search of that kind.
    """
    if _LIKE.fullmatch(function) and text.startswith("%") and text.endswith("%"):
        parts = [re.escape(part).replace("_", ".") for part in text.split("%") if part]
    elif function == "contains":
        parts = [re.escape(text)]
    elif function == "regexp_matches" and _WORDS.fullmatch(text):
        parts = [text]
    else:
        return None
    flags = "si" if ignores_case or function.endswith("*") else "s"
    return f"(?{flags})" + "".join(f"(?>.*?(?:{part}))" for part in parts)  # Atomic groups keep the time linear.
