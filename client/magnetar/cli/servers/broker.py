"""`magnetar broker`: runs one or more brokers, which serve topics."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import Output, OutputOption
from magnetar.cli.servers.insecure import InsecureOption, with_insecure
from magnetar.cli.servers.role_process import ConfigOption, PrintConfigOption, SetOption, run_role_process

if TYPE_CHECKING:
    from magnetar.cli.servers.role_process import Start


def broker(
    config: ConfigOption = None,
    assignments: SetOption = None,
    workers: Annotated[
        int | None,
        typer.Option(
            min=1, max=64, help="Run this many broker processes, named ID-0, ID-1, ..., on every second port."
        ),
    ] = None,
    insecure: InsecureOption = False,
    print_config: PrintConfigOption = False,
    output: OutputOption = Output.table,
) -> None:
    """Runs a broker, which serves topics, until Ctrl-C or SIGTERM. Needs an id: --set id=NAME."""
    assignments = with_insecure(assignments, insecure)

    def start() -> Start:
        if workers is not None:
            from magnetar.roles.workers import run_workers

            arguments = _arguments(config, assignments, output)
            return lambda settings, _: run_workers(settings, workers, arguments)
        from magnetar.roles.broker import run_broker

        return run_broker

    run_role_process("broker", start, config, assignments, print_config, output)


def _arguments(config: Path | None, assignments: list[str] | None, output: Output) -> list[str]:
    """Returns the options of this command to pass to each worker."""
    files = [] if config is None else ["--config", str(config)]
    return [*files, *(word for one in assignments or [] for word in ("--set", one)), "--output", output.value]
