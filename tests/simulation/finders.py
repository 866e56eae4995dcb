"""Reads and writes `finders.toml`, which has the features and the seed that last found each planted bug.

A change of the product can change what a seed does. The recorded seed is therefore only the first one to try.
"""

import json
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

PATH = Path(__file__).with_suffix(".toml")
HEADER = "# What finds each planted bug. `run.py --plant all --record` updates this file.\n"


class Finder(NamedTuple):
    """`rule` is the rule that the bug violated. A bug without a `seed` needs a search."""

    features: Sequence[str] = ()
    calls: int = 0
    seed: int = 0
    rule: str = ""


def load() -> dict[str, Finder]:
    return {plant: Finder(**fields) for plant, fields in tomllib.loads(PATH.read_text()).items()}


def store(plant: str, finder: Finder) -> None:
    lines = [HEADER]
    for name, one in sorted((load() | {plant: finder}).items()):
        fields = ", ".join(f"{field} = {json.dumps(value)}" for field, value in one._asdict().items() if value)
        lines.append(f"{json.dumps(name)} = {{ {fields} }}\n")
    PATH.write_text("".join(lines))
