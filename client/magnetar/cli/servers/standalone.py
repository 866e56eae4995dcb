"""`magnetar standalone`: everything in one process."""

from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import EXIT_ERROR, Output, OutputOption, directory, fail
from magnetar.cli.framework.output import emit_json, note, number_of
from magnetar.cli.servers.console import EmbeddedConsole
from magnetar.cli.servers.gateway import (
    HOSTS_HELP,
    ORIGINS_HELP,
    EmbeddedGateway,
    described,
    host_name,
    origin,
)
from magnetar.cli.servers.insecure import InsecureOption, with_insecure
from magnetar.cli.servers.role_process import announcing, drop_annotations, import_log, needs_server
from magnetar.gateway.settings import Addresses, StartError
from magnetar.roles.child import end_with_parent
from magnetar.rpc.address import BROKER_PORT, bracketed, split_address

if TYPE_CHECKING:
    from magnetar.roles.standalone import ReadyStandalone

HttpPortOption = Annotated[
    int | None, typer.Option(min=0, max=65535, help="Port for /metrics, /livez, /readyz; default: port + 1.")
]
KafkaPortOption = Annotated[
    int | None, typer.Option(min=0, max=65535, help="Port for Kafka clients, usually 9092; default: none.")
]
PulsarPortOption = Annotated[
    int | None, typer.Option(min=0, max=65535, help="Port for Pulsar clients, usually 6650; default: none.")
]


def _host(text: str) -> str:
    """Parses a host without a port, adding brackets to an IPv6 address. Raises typer.BadParameter."""
    try:
        return split_address(f"{bracketed(text)}:{BROKER_PORT}")[0]
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a host name or IP address; the port has its own option") from None


def _address(text: str) -> str:
    """Validates an address, where an empty string means no address. Raises typer.BadParameter."""
    try:
        if text:
            split_address(text, port_min=1)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    return text


def print_ready(where: ReadyStandalone, gateway: Addresses | None, output: Output) -> None:
    if output is Output.json:
        fields = {name: value for name, value in asdict(where).items() if value != ""}
        emit_json(fields if gateway is None else {**fields, "gateway": gateway.http, "gateway_grpc": gateway.grpc})
        return
    bookies = number_of(where.bookies, "bookie")
    kafka = f"Kafka {where.kafka}, " if where.kafka else ""
    pulsar = f"{where.pulsar}, " if where.pulsar else ""
    print(f"magnetar standalone: server {where.server}, {kafka}{pulsar}{where.http}, {bookies}, {where.data_dir}")
    if where.context:
        print(f"magnetar standalone: secure; connect with --context {where.context}")


def _start_console(embedded: EmbeddedConsole, where: ReadyStandalone, console: bool | None, output: Output) -> None:
    if where.context and console:
        note(
            "magnetar standalone: the built-in console has no login, so it is off; run `magnetar console "
            f"--context {where.context}`"
        )
    elif not where.context and (output is Output.table if console is None else console):
        embedded.start(where.server, Path(where.data_dir))


DrillOption = Annotated[
    bool, typer.Option("--drill", help="Test a copy of a data directory: contact no peer and change no object store.")
]
SecureOption = Annotated[
    bool, typer.Option("--secure", help="Require TLS and a token. The data directory remembers this setting.")
]
ConsoleOption = Annotated[
    bool | None,
    typer.Option(
        help="Serve the web console on this machine. Default: yes, except in secure mode or with JSON output."
    ),
]
ConsolePortOption = Annotated[
    int | None, typer.Option(min=0, max=65535, help="The console's port at 127.0.0.1. Default: 7640, or a free port.")
]
GatewayOption = Annotated[
    bool | None,
    typer.Option(help="Serve the HTTP and gRPC gateway. Default: yes, but with JSON output only with --gateway-port."),
]
GatewayPortOption = Annotated[
    int | None,
    typer.Option(
        min=0, max=65535, help="The gateway's HTTP port at --host; gRPC uses the next one. Default: 7630 at 127.0.0.1."
    ),
]
HostsOption = Annotated[list[str] | None, typer.Option(parser=host_name, metavar="NAME", help=HOSTS_HELP)]
OriginsOption = Annotated[list[str] | None, typer.Option(parser=origin, metavar="URL", help=ORIGINS_HELP)]
RepairBookieOption = Annotated[
    str | None,
    typer.Option(metavar="ID", help="Start this bookie with an empty directory and copy its data from other bookies."),
]
AdvertiseOption = Annotated[
    str | None,
    typer.Option(
        parser=_address, metavar="HOST:PORT", help="Address for clients on other hosts; default: --host and --port."
    ),
]


def standalone(
    data_dir: Annotated[Path, typer.Option(parser=directory, metavar="DIR", help="Directory for all data.")] = Path(
        "magnetar-data"
    ),
    host: Annotated[str, typer.Option(parser=_host, metavar="HOST", help="Address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port for clients. 0 picks a free port.")] = 7650,
    http_port: HttpPortOption = None,
    kafka_port: KafkaPortOption = None,
    pulsar_port: PulsarPortOption = None,
    bookies: Annotated[
        int | None,
        typer.Option(min=1, max=9, help=("Number of bookies. Default: as many as the data directory has, or 1.")),
    ] = None,
    repair_bookie: RepairBookieOption = None,
    advertise: AdvertiseOption = None,
    secure: SecureOption = False,
    insecure: InsecureOption = False,
    drill: DrillOption = False,
    console: ConsoleOption = None,
    console_port: ConsolePortOption = None,
    gateway: GatewayOption = None,
    gateway_port: GatewayPortOption = None,
    allow_host: HostsOption = None,
    allow_origin: OriginsOption = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="A broker setting, such as kafka_partitions=4. Repeatable."),
    ] = None,
    output: OutputOption = Output.table,
) -> None:
    """Runs a whole cluster in one process until Ctrl-C or SIGTERM. Its data is stored in --data-dir."""
    end_with_parent()
    with needs_server():
        import_log()
        from magnetar.roles import standalone as roles
        from magnetar.roles.errors import StandaloneError
    drop_annotations("standalone")

    if gateway is None:
        gateway = output is Output.table or gateway_port is not None
    hosts = [*(allow_host or ()), *(name.lower() for name in (host, (advertise or "").rpartition(":")[0]) if name)]
    if console is None and console_port is not None:
        console = True
    embedded_console = EmbeddedConsole(console_port)
    embedded_gateway = EmbeddedGateway(host, gateway_port, hosts, allow_origin or [])

    if gateway:
        embedded_gateway.prepare()

    def ready(where: roles.ReadyStandalone) -> None:
        addresses = embedded_gateway.start(where.server, where.context) if gateway else None
        with announcing():
            print_ready(where, addresses, output)
        _start_console(embedded_console, where, console, output)
        if addresses is not None and output is Output.table:
            note(f"magnetar standalone: gateway {described(addresses)}")

    def before_stop() -> None:
        embedded_gateway.stop()
        embedded_console.stop()

    assignments = [*with_insecure(assignments, insecure), *(["drill=true"] if drill else ())]
    settings = roles.Standalone(
        data_dir, host, port, http_port, bookies, repair_bookie, advertise or "", kafka_port, secure, assignments
    )
    settings = replace(settings, pulsar_port=pulsar_port)
    try:
        roles.run_standalone(settings, ready, before_stop)
    except (StandaloneError, StartError) as error:
        fail(str(error), EXIT_ERROR)
