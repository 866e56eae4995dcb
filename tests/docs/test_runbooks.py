"""The drills, which `tests/cluster/test_operations.py` runs, reach every command of the runbooks."""

from docs.drills import scripts
from docs.manual import RUN_ELSEWHERE, blocks_of


def test_a_drill_runs_every_block_of_the_runbooks() -> None:
    unquoted = "".join(scripts().values()).replace("'\"'\"'", "'")
    missing = [
        f"{page.name}:{block.line}"
        for page in sorted(RUN_ELSEWHERE)
        for block in blocks_of(page)
        if block.language == "sh" and block.is_run and block.text not in unquoted
    ]
    assert not missing, "add 'Follow [heading](page.md#heading)' for these blocks to docs/operations/drills.md"
