"""Chooses between a test's small everyday size and its size in `make full-size`, which takes an hour.

Such tests have the marker `full_size`.
"""

import os


def sized[T](small: T, full: T) -> T:
    """`full` if FULL_SIZE is set."""
    return full if os.environ.get("FULL_SIZE") else small
