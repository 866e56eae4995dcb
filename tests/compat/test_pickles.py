"""Applications store pickled messages and ids, and pass them between workers that are not all upgraded at once."""

import json
import os
import subprocess
import sys

import pytest
from compat import pickles

from testing.released_version import COMPAT_DATA, released_environment

STORED = json.loads((COMPAT_DATA / "pickles.json").read_text())
"""The pickles that each release has written."""


def descriptions(written):
    return {name: one["description"] for name, one in written.items()}


@pytest.mark.parametrize("release", STORED)
def test_pickles_of_a_release_load(release):
    assert pickles.loaded(STORED[release]) == descriptions(pickles.written())


@pytest.mark.system
def test_the_last_release_loads_current_pickles(tmp_path):
    current = pickles.written()
    ran = subprocess.run(
        [sys.executable, "-P", pickles.__file__, "read"],
        input=json.dumps(current), env=os.environ | released_environment(tmp_path),
        stdout=subprocess.PIPE, text=True, check=True,
    )  # fmt: skip
    assert json.loads(ran.stdout) == descriptions(current)
