"""`magnetar metadata`: the metadata store of a cluster."""

from typing import TYPE_CHECKING

from magnetar.cli.framework.command import Output, OutputOption
from magnetar.cli.servers.insecure import InsecureOption, with_insecure
from magnetar.cli.servers.role_process import ConfigOption, PrintConfigOption, SetOption, run_role_process

if TYPE_CHECKING:
    from magnetar.cli.servers.role_process import Start


def metadata(
    config: ConfigOption = None,
    assignments: SetOption = None,
    insecure: InsecureOption = False,
    print_config: PrintConfigOption = False,
    output: OutputOption = Output.table,
) -> None:
    """Runs an unreplicated, single-file metadata store with the etcd v3 API, until Ctrl-C or SIGTERM."""
    assignments = with_insecure(assignments, insecure)

    def start() -> Start:
        from magnetar.roles.metadata import run_metadata

        return run_metadata

    run_role_process("metadata", start, config, assignments, print_config, output)
