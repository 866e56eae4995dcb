"""A forked child is recognized even if the fork calls none of Python's hooks."""

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, os
from magnetar.client._core.process_mark import PidMark, process_mark

marks = process_mark(), PidMark()
if not (child := ctypes.PyDLL(None).fork()):
    os._exit(sum(mark[0] for mark in marks))
print(os.waitpid(child, 0)[1], sum(mark[0] for mark in marks))
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_mark_is_false_only_in_the_child():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=60).split() == ["0", "2"]
