"""`magnetar certs`: certificates for the servers of a cluster."""

from pathlib import Path
from typing import Annotated

import typer

from magnetar.cli.framework.command import EXIT_ERROR, Output, OutputOption, directory, fail
from magnetar.cli.framework.output import emit_facts, emit_json, emit_table
from magnetar.cli.servers.role_process import needs_server

app = typer.Typer(no_args_is_help=True)

CA_DAYS = 3650
DAYS = 365
DAYS_MAX = 36500

ClusterOption = Annotated[str, typer.Option("--cluster", help="Name of the cluster, as in its settings.")]


@app.command()
def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR", parser=directory, help="New directory for the CA.")],
    cluster: ClusterOption = "magnetar",
    output: OutputOption = Output.table,
) -> None:
    """Creates a cluster's CA. Keep its ca.key off the servers, because that key can impersonate any of them."""
    with needs_server():
        from magnetar.roles.certificates import CertificatesError, create_authority
    try:
        made = create_authority(folder, cluster, CA_DAYS)
    except CertificatesError as refused:
        fail(str(refused), EXIT_ERROR)
    _show(made, output)


@app.command()
def issue(
    folder: Annotated[Path, typer.Argument(metavar="DIR", parser=directory, help="The CA's directory.")],
    role: Annotated[
        str, typer.Argument(metavar="ROLE", help="broker, bookie, metadata, operator/NAME or client/NAME.")
    ],
    host: Annotated[
        list[str] | None,
        typer.Option("--host", help="Comma-separated host names or IP addresses under which the server is reached."),
    ] = None,
    days: Annotated[
        int, typer.Option("--days", min=1, max=DAYS_MAX, help="Days until the certificate expires.")
    ] = DAYS,
    cluster: ClusterOption = "magnetar",
    output: OutputOption = Output.table,
) -> None:
    """Issues a certificate into DIR/ROLE, for use as tls_dir. A running server reloads a renewed certificate."""
    hosts = [name.strip() for names in host or [] for name in names.split(",") if name.strip()]
    with needs_server():
        from magnetar.roles.certificates import CertificatesError, issue_certificate
    try:
        made = issue_certificate(folder, role, hosts, days, cluster)
    except CertificatesError as refused:
        fail(str(refused), EXIT_ERROR)
    _show(made, output)


@app.command()
def show(
    folder: Annotated[Path, typer.Argument(metavar="DIR", parser=directory, help="Directory with certificates.")],
    output: OutputOption = Output.table,
) -> None:
    """Lists the certificates in a directory and its subdirectories, with their identities and expiry dates."""
    with needs_server():
        from magnetar.roles.certificates import CertificatesError, certificates_in
    try:
        found = certificates_in(folder)
    except CertificatesError as refused:
        fail(str(refused), EXIT_ERROR)
    if output is Output.json:
        emit_json(found)
    else:
        rows = [(one["file"], ", ".join(one["hosts"]), ", ".join(one["identities"]), one["ends"]) for one in found]
        emit_table(["file", "hosts", "identity", "ends"], rows)


def _show(made: dict[str, str], output: Output) -> None:
    if output is Output.json:
        emit_json(made)
    else:
        emit_facts(list(made.items()))
