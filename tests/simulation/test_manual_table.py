"""The manual lists exactly the features that seeds combine, and the pairs that are refused."""

import itertools
import re
from pathlib import Path

from simulation import combinations

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/combinations.md"
NAMES = {
    "tiered storage": "tiers",
    "geo-replication": "geo",
    "failure detection": "detection",
    "segment merging": "merging",
    "changed replicas": "replicas",
    "moves of open segments": "ensembles",
    "idempotency keys": "idempotency",
}


def names_in(text: str) -> list[str]:
    names = [name.strip().lower() for name in re.split("[,|]", re.sub(r"\(.*?\)", "", text))]
    return [NAMES.get(name, name) for name in names]


def pairs_of(names: list[str]) -> set[frozenset[str]]:
    return set(map(frozenset, itertools.combinations(names, 2)))


def test_each_pair_is_simulated_or_refused() -> None:
    introduction, refusals, *_ = PAGE.read_text().split("\n## ")
    groups = [names_in(line) for line in re.findall(r"(?m)^- .*?: (.*)$", introduction)]
    refused = {frozenset(names_in(row)) for row in re.findall(r"(?m)^\| (.*? \| .*?) \|", refusals)[1:]}
    assert refused == set(map(frozenset, combinations.REFUSED))
    assert "except a rebuild with geo-replication" in " ".join(introduction.split())
    assert "any two of changed replicas, moves of open segments and geo-replication" in " ".join(introduction.split())
    refused |= {frozenset({"rebuild", "geo"}), *pairs_of(["replicas", "ensembles", "geo"])}
    # The last group has the events, of which a run has only one. They need geo-replication.
    refused |= {pair - {"geo"} | {event} for pair in refused if "geo" in pair for event in groups[-1]}
    supported = pairs_of([name for group in groups for name in group]) - pairs_of(groups[-1]) - refused
    assert supported == set(map(frozenset, combinations.supported_pairs()))
