"""The fuzz targets pass on their seeds, and on the inputs that once made them fail."""

from pathlib import Path

import pytest
from fuzz.targets import TARGETS

INPUTS = Path(__file__).parent / "inputs"


@pytest.mark.parametrize("name", list(TARGETS))
def test_a_decoder_raises_only_its_documented_error(name):
    seeds = list(TARGETS[name].seeds())
    assert seeds
    for seed in seeds:
        TARGETS[name].run(seed)
        TARGETS[name].run(seed[:-1])
    for path in INPUTS.glob(f"{name}-*"):
        TARGETS[name].run(path.read_bytes())
