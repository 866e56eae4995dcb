"""The pages of the manual, and the blocks of code in them."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
OPERATIONS = tuple(
    f"operations/{name}.md"
    for name in (
        "index", "drills", "upgrade", "monitoring", "metadata-outages", "bookies", "backup-messages", "backup-metadata",
        "rebalance", "restart", "etcd", "bookie-maintenance", "backup-cluster",
    )
)  # fmt: skip
RUN_ELSEWHERE = {ROOT / "docs" / page for page in (*OPERATIONS, "security/enable-tls.md")}
"""Pages whose commands need a network and processes of their own: `tests/cluster/test_operations.py` runs them."""

BLOCK = re.compile(r"^(?:<!-- tested in (\S+) -->\n)?```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SAVED_AS = re.compile(r"`([\w.]+\.py)`[^`\n]*:\n+$")


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block.

    tested_in  the file that tests it instead of its page's session, from a comment that readers do not see
    saved_as   name of the file that the text above tells the reader to put it into; empty: none
    """

    language: str
    text: str
    line: int
    tested_in: str
    saved_as: str

    @property
    def is_run(self) -> bool:
        """In the session of its page."""
        return not self.tested_in


def text_of(pages: tuple[str, ...]) -> str:
    return "".join((ROOT / "docs" / page).read_text() for page in pages)


def blocks_of(page: Path) -> list[Block]:
    """All fenced blocks of a page, in order."""
    return blocks_in(page.read_text())


def blocks_in(text: str) -> list[Block]:
    return [
        Block(
            language=match[2],
            text=match[3],
            line=text.count("\n", 0, match.start()) + 1,
            tested_in=match[1] or "",
            saved_as=named[1] if (named := SAVED_AS.search(text, 0, match.start())) else "",
        )
        for match in BLOCK.finditer(text)
    ]
