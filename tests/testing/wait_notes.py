"""On a busy machine, any command may print notes about slow responses on stderr."""

from __future__ import annotations


def without_wait_notes(stderr: str) -> str:
    return "".join(line for line in stderr.splitlines(keepends=True) if not line.startswith("still waiting for "))
