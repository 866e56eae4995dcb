"""Pickles load in both directions, because the workers of one application are not all upgraded at the same moment."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from compat import pickles

from testing.released_version import COMPAT_DATA, released_environment

RELEASE = "9061e203"
RECORDED = json.loads((COMPAT_DATA / f"pickles-{RELEASE}.json").read_text())
DESCRIPTIONS = {name: one["description"] for name, one in RECORDED.items()}


def test_pickles_of_the_release_load():
    assert pickles.loaded(RECORDED) == DESCRIPTIONS


@pytest.mark.system
def test_the_release_loads_current_pickles(tmp_path):
    current = {name: one for name, one in pickles.written().items() if name in RECORDED}
    ran = subprocess.run(
        [sys.executable, "-P", pickles.__file__, "read"],
        input=json.dumps(current), env=os.environ | released_environment(tmp_path, RELEASE),
        stdout=subprocess.PIPE, text=True, check=True,
    )  # fmt: skip
    assert json.loads(ran.stdout) == DESCRIPTIONS
