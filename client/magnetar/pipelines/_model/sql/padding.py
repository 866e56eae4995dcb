"""The text functions that can carry the padding of a `char(n)` value into their result.

PostgreSQL removes the padding before it calls them, and DuckDB does not. Applying them to a value both with and
without its padding shows whether the results differ.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

_FUNCTIONS: Mapping[tuple[str, int], Callable[..., str]] = {
    ("cast", 0): str,
    ("upper", 0): str.upper,
    ("lower", 0): str.lower,
    ("ltrim", 0): lambda text: text.lstrip(" "),
    ("ltrim", 1): str.lstrip,
    ("left", 1): lambda text, count: text[:count],
    ("substring", 1): lambda text, first: text[max(first - 1, 0) :],
    ("substring", 2): lambda text, first, count: text[max(first - 1, 0) : first - 1 + count],
    ("replace", 2): lambda text, old, new: text.replace(old, new) if old else text,
    ("split_part", 2): lambda text, mark, at: "".join((text.split(mark) if mark else text)[at - (at > 0) :][:1]),
}
_ALIASES = {"ucase": "upper", "lcase": "lower", "substr": "substring"}


@dataclass(frozen=True, slots=True, order=True)
class TextCall:
    """A function, and the constant arguments that follow its text."""

    name: str
    arguments: tuple[str | int, ...]

    def __call__(self, text: str) -> str:
        return _FUNCTIONS[self.name, len(self.arguments)](text, *self.arguments)


def text_call(name: str, arguments: Sequence[str | int | None]) -> TextCall | None:
    """Returns the call if it can be evaluated here. None stands for an argument that is not constant."""
    name, known = _ALIASES.get(name, name), tuple(one for one in arguments if one is not None)
    return TextCall(name, known) if None not in arguments and (name, len(known)) in _FUNCTIONS else None


def have_one_width(operands: Sequence[Sequence[TextCall]]) -> bool:
    """Returns whether values of one width still have one width after each operand's calls."""
    cuts = {tuple(one for one in calls if one.name not in ("cast", "upper", "lower")) for calls in operands}
    return len(cuts) <= 1 and all(one.name in ("left", "substring") for calls in cuts for one in calls)
