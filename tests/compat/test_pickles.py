"""Pickles load in both directions, because the workers of one application are not all upgraded at the same moment."""

import json
import os
import subprocess
import sys

import pytest
from compat import pickles

from magnetar.client import Backoff
from testing.released_version import COMPAT_DATA, RELEASES, released_environment


@pytest.fixture(params=RELEASES[1:])
def release(request):
    return request.param


@pytest.fixture
def recorded(release):
    return json.loads((COMPAT_DATA / f"pickles-{release}.json").read_text())


def descriptions(recorded):
    return {name: one["description"] for name, one in recorded.items()}


def test_pickles_of_the_release_load(recorded):
    loaded = pickles.loaded(recorded)  # This reads every field, including those that were added since the release.
    for name, expected in descriptions(recorded).items():
        if isinstance(expected, dict):
            assert expected.items() <= loaded[name].items(), name
        else:
            assert loaded[name] == expected, name


def test_fields_that_a_pickle_lacks_get_their_defaults():
    backoff = object.__new__(Backoff)
    backoff.__setstate__([0.5])
    assert backoff == Backoff(0.5)


@pytest.mark.system
def test_the_release_loads_current_pickles(tmp_path, release, recorded):
    current = {name: one for name, one in pickles.written().items() if name in recorded}
    ran = subprocess.run(
        [sys.executable, "-P", pickles.__file__, "read"],
        input=json.dumps(current), env=os.environ | released_environment(tmp_path, release),
        stdout=subprocess.PIPE, text=True, check=True,
    )  # fmt: skip
    assert json.loads(ran.stdout) == descriptions(recorded)
