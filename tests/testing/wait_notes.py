"""On a busy machine, any command may print notes about slow responses on stderr."""


def without_wait_notes(stderr: str) -> str:
    return "".join(line for line in stderr.splitlines(keepends=True) if not line.startswith("still waiting for "))
