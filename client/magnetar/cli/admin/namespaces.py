"""`magnetar namespaces`: the settings shared by the topics of a namespace."""

from __future__ import annotations

import typer

from magnetar.cli.admin import policies

app = typer.Typer(no_args_is_help=True)


@app.callback()
def _verbs() -> None:
    """Makes `policy` a verb: a single command would take its place."""


app.command("policy")(policies.of_namespace)
