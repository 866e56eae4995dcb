"""Records where a program registers a function, so that a later start can tell which statements were edited."""

from collections.abc import Mapping
from types import FrameType
from typing import Any, NamedTuple


class CallSite(NamedTuple):
    """A line of the program, with the global variables of its module."""

    file: str
    line: int
    variables: Mapping[str, Any]


def call_sites(frame: FrameType | None) -> tuple[CallSite, ...]:
    """Returns the calls that have led to a frame from outside its file, up to the nearest statement of a module."""
    found, own = [], frame and frame.f_code.co_filename
    while frame is not None:
        if frame.f_code.co_filename != own:
            found.append(CallSite(frame.f_code.co_filename, frame.f_lineno, frame.f_globals))
        frame = None if frame.f_code.co_name == "<module>" else frame.f_back
    return tuple(found)
