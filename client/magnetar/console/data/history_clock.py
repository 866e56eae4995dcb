"""The clock of a console's history."""

from __future__ import annotations

import time

_BEGAN_S = time.time() - time.monotonic()


def now_s() -> float:
    """Never goes back while the process runs, and goes on in the next one."""
    return _BEGAN_S + time.monotonic()
