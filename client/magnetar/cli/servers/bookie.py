"""`magnetar bookie`: a storage node."""

from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import Output, OutputOption
from magnetar.cli.servers.insecure import InsecureOption, with_insecure
from magnetar.cli.servers.role_process import ConfigOption, PrintConfigOption, SetOption, run_role_process

if TYPE_CHECKING:
    from magnetar.cli.servers.role_process import Start


def bookie(
    config: ConfigOption = None,
    assignments: SetOption = None,
    insecure: InsecureOption = False,
    print_config: PrintConfigOption = False,
    repair_bookie: Annotated[
        str | None,
        typer.Option(
            metavar="ID", help="Start this bookie with an empty directory and copy its data from other bookies."
        ),
    ] = None,
    output: OutputOption = Output.table,
) -> None:
    """Runs a bookie, a storage node, until Ctrl-C or SIGTERM. Needs id and data_dir; see --print-config."""
    assignments = with_insecure(assignments, insecure)

    def start() -> Start:
        from magnetar.roles.bookie import run_bookie

        return lambda settings, on_ready: run_bookie(settings, on_ready, repair_bookie)

    run_role_process("bookie", start, config, assignments, print_config, output)
