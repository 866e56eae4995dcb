"""Tells whether this is still the process that created an object, without a system call where possible.

A fork hook cannot tell, because uWSGI forks without calling Python's hooks.
"""

import mmap
import os
import sys
from contextlib import suppress

_MADV_WIPEONFORK = 18
"""Has Linux fill a mapping with zeros in a child process. The module `mmap` has no name for it."""


class PidMark:
    """The mark for systems that cannot wipe memory in a child."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __getitem__(self, index: int) -> int:
        return os.getpid() == self._pid


def process_mark() -> mmap.mmap | PidMark:
    """Returns an object whose item 0 is true in this process, and false in its children."""
    if sys.platform == "linux":
        with suppress(OSError):
            page = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE)
            if _is_advised(page, _MADV_WIPEONFORK) and not _is_advised(page, -1):  # Some emulators accept any advice.
                page[0] = 1
                return page
    return PidMark()


def _is_advised(page: mmap.mmap, advice: int) -> bool:
    try:
        page.madvise(advice)
    except OSError:
        return False
    return True
