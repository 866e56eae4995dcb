"""Topic name patterns, in which `*` matches any number of characters and `?` matches one.

Only the last part of a full name may contain wildcards, so a pattern stays within one namespace.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterable
from fnmatch import translate

from magnetar.wire.names import NAME_LENGTH_MAX, InvalidName, TopicName

WILDCARDS = frozenset("*?")

_PATTERN = re.compile(rf"[A-Za-z0-9_.%*?-]{{1,{NAME_LENGTH_MAX}}}", re.ASCII)


def is_pattern(text: str) -> bool:
    return not WILDCARDS.isdisjoint(text)


def full_pattern(text: str) -> str:
    """Expands a name or pattern to `tenant/namespace/pattern`. Raises InvalidName."""
    if not is_pattern(text):
        return str(TopicName.parse(text))
    namespace, slash, name = text.rpartition("/")
    if is_pattern(namespace):
        raise InvalidName(
            f"only the last part of a topic name can contain * or ?: spell out the namespace (topic=`{text}`)"
        )
    if _PATTERN.fullmatch(name) is None:
        raise InvalidName(
            f"a topic pattern must have 1 to {NAME_LENGTH_MAX} letters, digits, '_', '.', '-', '*' or '?' "
            f"(topic=`{ascii(text[:NAME_LENGTH_MAX])[1:-1]}`)"
        )
    full = TopicName.parse(f"{namespace}{slash}x")
    return f"{full.tenant}/{full.namespace}/{name}"


def literal_start(pattern: str) -> str:
    """Returns the literal prefix with which every matching name begins."""
    return re.split(r"[*?]", pattern, maxsplit=1)[0]


class TopicPatterns:
    """A set of full topic names and patterns. A topic matches if it matches any of them."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self.all = tuple(dict.fromkeys(patterns))
        self._names = {text for text in self.all if not is_pattern(text)}
        # No part of a name contains a slash, so `*` cannot match beyond the namespace.
        self._patterns = [re.compile(translate(text)) for text in self.all if is_pattern(text)]

    def match(self, topic: str) -> bool:
        """Returns whether this full topic name matches."""
        return topic in self._names or any(pattern.match(topic) for pattern in self._patterns)
