"""The bindings and priority levels of a namespace, as the records of the topic `__routes` describe them.

Pure: this module does no I/O.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple


class Binding(NamedTuple):
    """A binding of a queue to a direct or topic exchange."""

    exchange: str
    key: str
    queue: str


@dataclass(frozen=True, slots=True)
class RouteTable:
    """It never changes, so threads and forked processes share it without a lock.

    Attributes:
        bindings: For each exchange, its bindings, each with the type of exchange for which it was declared.
        levels: For each queue, the first priority of each level in use. It includes 0 once a consumer has added all the
            levels that it found.
        position: The position after the last record.
        read_s: A monotonic time before the latest read began.
    """

    bindings: Mapping[str, Mapping[Binding, str]] = field(default_factory=dict)
    levels: Mapping[str, frozenset[int]] = field(default_factory=dict)
    position: str = "earliest"
    read_s: float = -inf

    def type_of(self, binding: Binding) -> str | None:
        return self.bindings.get(binding.exchange, {}).get(binding)

    def levels_of(self, queue: str) -> frozenset[int]:
        return self.levels.get(queue, frozenset())

    def after(self, messages: Iterable[Mapping[str, Any]], position: str, read_s: float) -> RouteTable:
        """Returns the table with further records. It skips those that it does not understand."""
        if not (records := [record for record in map(_record_in, messages) if record is not None]):
            return RouteTable(self.bindings, self.levels, position, read_s)
        bindings, levels = {name: dict(own) for name, own in self.bindings.items()}, dict(self.levels)
        for record in records:
            match record:
                case {"queue": str(queue), "level": int(level)}:
                    levels[queue] = levels.get(queue, frozenset()) | {level}
                case {"queue": str(queue), "exchange": str(exchange), "key": str(key), "type": str(kind)}:
                    bindings.setdefault(exchange, {})[Binding(exchange, key, queue)] = kind
                case {"queue": str(queue), "exchange": str(exchange), "key": str(key), "type": None}:
                    bindings.get(exchange, {}).pop(Binding(exchange, key, queue), None)
        return RouteTable(bindings, levels, position, read_s)


def binding_record(binding: Binding, kind: str | None) -> bytes:
    """Returns the envelope that adds a binding to an exchange of this type, or with None removes it."""
    return _envelope({**binding._asdict(), "type": kind})


def level_record(queue: str, level: int) -> bytes:
    return _envelope({"queue": queue, "level": level})


def _envelope(record: Mapping[str, object]) -> bytes:
    return json.dumps({"payload": json.dumps(record)}).encode()


def _record_in(message: Mapping[str, Any]) -> object:
    try:
        return json.loads(message["payload"])
    except KeyError, ValueError, RecursionError:
        return None
