"""The clock of a console's history."""

import time

_BEGAN_S = time.time() - time.monotonic()


def now_s() -> float:
    """Returns a time in seconds that never goes back while the process runs, and that continues across restarts."""
    return _BEGAN_S + time.monotonic()
