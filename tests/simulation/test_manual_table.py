"""The manual's table of combinations lists exactly the pairs that seeds draw and the pairs that are refused."""

from __future__ import annotations

import re
from pathlib import Path

from simulation import combinations

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/combinations.md"
NAMES = {
    "tiered storage": "tiers",
    "geo-replication": "geo",
    "failure detection": "detection",
    "idempotency keys": "idempotency",
}


def cells_of(line: str) -> list[str]:
    cells = [cell.strip(" []*").lower() for cell in re.sub(r"\(.*?\)", "", line).split("|")[1:-1]]
    return [NAMES.get(cell, cell) for cell in cells]


def test_each_pair_is_simulated_or_refused() -> None:
    (_, *columns), _, *rows = [cells_of(line) for line in PAGE.read_text().splitlines() if line.startswith("|")]
    listed = [
        (sorted((name, column)), cell)
        for name, *cells in rows
        for column, cell in zip(columns, cells, strict=True)
        if cell
    ]
    expected = [(sorted(pair), "yes") for pair in combinations.supported_pairs()]
    expected += [(sorted(pair), "refused") for pair in combinations.REFUSED]
    assert sorted(listed) == sorted(expected)
