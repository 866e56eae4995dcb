"""Lists all subcommands and options of `magnetar`, for tests that check other files against them."""

from functools import cache
from typing import Any

import typer

from magnetar.cli.verbs import build_app


@cache
def command_tree() -> Any:
    """Made once in each test process: it imports every verb."""
    return typer.main.get_command(build_app())
