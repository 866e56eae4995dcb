"""Simulates Ctrl-C at a chosen point inside the client."""

import sys
from contextlib import contextmanager, suppress
from itertools import count


@contextmanager
def interrupted_at(point):
    """Raises KeyboardInterrupt at this one of the points where Python checks for signals, and catches it."""
    points = count()

    def observe(frame, event, _):
        is_in_client = frame.f_globals.get("__name__", "").startswith("magnetar.client")
        if is_in_client and event in ("call", "c_return") and next(points) == point:
            raise KeyboardInterrupt

    with suppress(KeyboardInterrupt):
        sys.setprofile(observe)
        try:
            yield
        finally:
            sys.setprofile(None)
