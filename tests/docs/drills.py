"""Turns the page of drills, and the runbook sections that it tells the reader to follow, into shell scripts.

Each runbook section runs in a new shell. It therefore fails if it uses a shell function or an unexported variable that
another section defined.
"""

import re
import shlex

from docs.manual import text_of

STEP = re.compile(r"^```sh\n(.*?)^```$|\b[Ff]ollow\s+\[[^\]]+\]\(([\w-]+\.md)#([\w-]+)\)", re.MULTILINE | re.DOTALL)
SEPARATE_DRILL = "lose-all-metadata"
"""This drill gets its own cluster, so that it can run in parallel with the other drills."""


def sections(page: str) -> dict[str, str]:
    """Returns the text below each subheading of an operations page, by the heading's anchor."""
    _, *parts = re.split(r"^##+ (.+)\n", text_of((f"operations/{page}",)), flags=re.MULTILINE)
    anchors = [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in parts[::2]]
    return dict(zip(anchors, parts[1::2], strict=True))


def commands_in(text: str) -> str:
    return "".join(block for block, _, _ in STEP.findall(text))


def script_of(drills: list[str]) -> str:
    """Returns a script that starts the practice cluster and runs these sections of the page of drills."""
    steps = [commands_in(sections("index.md")["start"])]
    for drill in drills:
        for block, page, anchor in STEP.findall(sections("drills.md")[drill]):
            steps.append(block or f"bash -evc {shlex.quote(commands_in(sections(page)[anchor]))}\n")
    return "".join(steps)


def scripts() -> dict[str, str]:
    """Returns the scripts that together run all commands that need a cluster of separate processes."""
    drills = list(sections("drills.md"))
    return {
        "drills": script_of([drill for drill in drills if drill != SEPARATE_DRILL]),
        "enable-tls": commands_in(text_of(("security/enable-tls.md",))),
        SEPARATE_DRILL: script_of([drills[0], SEPARATE_DRILL, drills[-1]]),
    }
