"""`magnetar cluster`: the health, repair and feature level of the whole cluster."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.admin import backup, policies
from magnetar.cli.admin.brokers import note_crashed
from magnetar.cli.admin.undo.restore import undo_window
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_ERROR,
    EXIT_TIMEOUT,
    EXIT_UNHEALTHY,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    ending_with,
    fail,
    run_with_client,
)
from magnetar.cli.framework.output import Size, emit_facts, emit_json, emit_table, human_seconds, note, number_of, plain
from magnetar.cli.framework.quantities import human_rate, parse_period, parse_throttle
from magnetar.cli.servers.role_process import needs_server
from magnetar.text.throttles import human_pace, human_throttle
from magnetar.text.undo import reach_text

if TYPE_CHECKING:
    from magnetar.client import (
        Client,
        ClusterHealth,
        ClusterLevel,
        ClusterOverview,
        ClusterTraffic,
        ClusterUsage,
        HealthIncident,
        PortCheck,
        RepairStatus,
    )

TOPICS_SHOWN = 5

app = typer.Typer(no_args_is_help=True)


@app.command()
def health(
    show_all: Annotated[
        bool, typer.Option("--all", help="List the topics and shards that an incident affects.")
    ] = False,
    fresh: Annotated[bool, typer.Option("--fresh", help="Read all records, even if the broker caches them.")] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Checks the cluster and lists each problem with its remedy. Exits with 10 if there is a problem."""

    async def body(client: Client) -> ClusterHealth:
        return await client.admin.cluster.health(fresh=fresh)

    found = run_with_client(server, timeout, body)
    with ending_with(0 if found.healthy else EXIT_UNHEALTHY):
        if output is Output.json:
            emit_json(plain(found))
        else:
            _show_health(found, show_all=show_all)


def _show_health(found: ClusterHealth, *, show_all: bool) -> None:
    def servers(role: str, running: int) -> str:
        down = sum(one.role == role for one in found.down)
        return f"{running:,}" + (f" running, {down:,} down" if down else "")

    for incident in found.incidents:
        _show_incident(incident, show_all=show_all)
    ages = [] if found.cache_age_s is None else [human_seconds(found.cache_age_s)]
    emit_facts(
        [
            ("healthy", found.healthy),
            ("brokers", servers("broker", found.brokers)),
            ("bookies", servers("bookie", found.bookies)),
            ("under-replicated ledgers", found.under_replicated_ledgers),
            *([("ledgers below policy", short.ledgers)] if (short := found.below_policy) and short.ledgers else []),
            ("unavailable shards", found.unavailable_shards),
            *([] if found.overview is None else _overview_facts(found.overview)),
            *(("cached records", f"at most {age} old (see --fresh)") for age in ages),
            *(("problem", problem) for problem in (found.problems if show_all else found.other_problems)),
            *(("notice", notice) for notice in found.notices),
        ]
    )


def _overview_facts(found: ClusterOverview) -> list[tuple[str, str]]:
    total, used = Size(found.disk_total_bytes), Size(found.disk_total_bytes - found.disk_free_bytes)
    disks = f"{used} of {total} used, the fullest disk at {100 * found.fullest_disk:.0f} %"
    messages = f"{'at least ' if found.traffic_incomplete else ''}{found.messages_per_s:,.0f} messages/s"
    moves = [
        f"rebalance {one.id} of {'bookies' if one.of_bookies else 'brokers'}: {one.moves_done:,} of "
        f"{number_of(one.moves, 'move')} done{', paused' if one.paused else ''}"
        for one in found.rebalances
    ]
    if found.pending_copies:
        moves.append(f"{number_of(found.pending_copies, 'ledger replica')} to copy")
    return [
        ("capacity", disks if found.disk_total_bytes else "unknown"),
        *([] if found.undo is None else [("undo", reach_text(found.undo))]),
        ("traffic", f"{messages}, {human_rate(found.bytes_per_s)} in, {human_rate(found.delivered_bytes_per_s)} out"),
        *(("moves", move) for move in moves or ["none"]),
    ]


@app.command()
def check(
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Checks every server's ports, addresses and certificates, and the health. Exits with 10 if there is a problem."""

    async def body(client: Client) -> tuple[PortCheck, ClusterHealth | None]:
        ports = await client.admin.cluster.check_ports()
        # The health of servers that cannot reach each other would only repeat that in other words.
        return ports, None if ports.problems else await client.admin.cluster.health()

    ports, found = run_with_client(server, timeout, body)
    with ending_with(0 if found is not None and found.healthy else EXIT_UNHEALTHY):
        if output is Output.json:
            emit_json({**plain(ports), "health": plain(found)})
            return
        emit_table(
            ["server", "address", "reached from"],
            [(one.server, one.address, ", ".join(one.reached_from)) for one in ports.ports],
        )
        print()
        for broker, entry in ports.relayed.items():
            emit_facts([("relayed", f"this client cannot connect to {broker}, and reaches it through {entry}")])
        if found is None:
            emit_facts(("problem", problem) for problem in ports.problems)
        else:
            _show_health(found, show_all=False)


def _show_incident(incident: HealthIncident, *, show_all: bool) -> None:
    named = incident.topics if show_all else incident.topics[:TOPICS_SHOWN]
    topics = ", ".join(topic.removeprefix("public/default/") for topic in named)
    if more := incident.topic_count - len(named):
        topics += f" and {more:,} more" + ("" if show_all else " (see --all)")
    facts = [
        ("problem", incident.cause),
        ("effect", incident.effect),
        ("action", incident.action),
        ("since", f"{incident.since:%Y-%m-%d %H:%M:%S} UTC" if incident.since else ""),
        ("topics", topics),
        *(("note", detail) for detail in incident.details),
    ]
    emit_facts(fact for fact in facts if fact[1])
    print()


@app.command()
def repair(
    on: Annotated[
        bool | None, typer.Option("--on/--off", help="Enable or disable new copies, for example during maintenance.")
    ] = None,
    throttle: Annotated[
        Any,
        typer.Option(
            "--throttle",
            parser=parse_throttle,
            metavar="RATE",
            help="Limit on each bookie's copy rate, such as 50MB/s, or auto.",
        ),
    ] = None,
    delay: Annotated[
        float | None,
        typer.Option("--delay", min=0, help="Seconds to wait for a single lost bookie before repair starts."),
    ] = None,
    forget_unknown: Annotated[
        bool,
        typer.Option(
            "--forget-unknown", help="After a restore, delete the ledgers and archives that the metadata lacks."
        ),
    ] = False,
    keep_deleted: Annotated[
        float | None,
        typer.Option(
            parser=parse_period, metavar="PERIOD", help="How long bookies keep deleted data, for metadata backups."
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the ledger copies that repair still has to make, or changes the cluster's repair settings."""

    async def body(client: Client) -> RepairStatus:
        return await client.admin.cluster.repair(
            enabled=on,
            delay=delay,
            throttle=throttle,
            forget_unknown=forget_unknown,
            keep_deleted=keep_deleted,
            dry_run=dry_run,
        )

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
        return
    if dry_run:
        note("after this change:")
    unknown = "not counted yet" if found.unknown_uncounted else found.unknown_copies
    emit_facts(
        [
            ("repair", "on" if found.enabled else "off"),
            ("throttle", human_throttle(found.throttle, found.adaptive, " per bookie; lift it with `--throttle auto`")),
            ("delay", human_seconds(found.delay)),
            *([("keep deleted", human_seconds(found.keep_deleted))] if found.keep_deleted else []),
            *((f"lost {one.id}", "given up" if one.given_up else "waited for") for one in found.lost),
            *((f"copies, {reason}", copies) for reason, copies in found.copies.items()),
            ("copies, stalled", found.stalled),
            *((one.bookie, human_pace(one.work, one.rate, one.limit)) for one in found.paces),
            *([] if found.eta_s is None else [("time left", human_seconds(found.eta_s))]),
            *([("copies, unknown", unknown)] if unknown else []),
            *(("archived shards to delete", topic) for topic in found.unknown_archives),
            *(("problem", problem) for problem in found.problems),
        ]
    )


@app.command("check-rollout")
def check_rollout(
    bookies: Annotated[
        int | None,
        typer.Option(
            "--bookies",
            min=1,
            help="Number of bookies that remain. With 3, those whose ids end in 3 or more are removed.",
        ),
    ] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Checks whether the servers can be restarted one at a time, for example to upgrade to this version.

    Exits with 1 if they cannot, and with 124 if no broker responds.
    """
    with needs_server():
        from magnetar.roles.process import level_blocker, level_notices

    notices: list[str] = []

    async def body(client: Client) -> list[str]:
        found = await client.admin.cluster.check_rollout(bookies=bookies)
        notices.extend(one.text for one in (await client.admin.cluster.health()).findings if one.about == "copies")
        if output is Output.table and not found:
            note_crashed(await client.admin.brokers.crashed())
        levels = await client.admin.cluster.level()
        notices.extend(level_notices(levels.level))
        return [*found, *level_blocker(levels.level, levels.possible)]

    try:
        obstacles = run_with_client(server, timeout, body)
    except CommandFailed as unreachable:
        fail(str(unreachable), EXIT_USAGE if unreachable.exit_code == EXIT_USAGE else EXIT_TIMEOUT)
    with ending_with(EXIT_ERROR if obstacles else 0):
        if output is Output.json:
            emit_json({"allowed": not obstacles, "obstacles": obstacles, **({"notices": notices} if notices else {})})
        else:
            findings = [*(("obstacle", obstacle) for obstacle in obstacles), *(("notice", text) for text in notices)]
            emit_facts([("allowed", not obstacles), *findings])


@app.command()
def traffic(
    count: Annotated[
        int, typer.Option("--count", "-n", "-c", min=1, max=1000, help="Maximum number of rows in each table.")
    ] = 20,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the busiest topics, and the subscriptions whose backlogs retain the most data."""

    async def body(client: Client) -> ClusterTraffic:
        return await client.admin.cluster.traffic(count=count)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    for broker in found.silent:
        note(f"broker {broker} is not responding, so its shards are not included")
    emit_table(
        ["topic", "messages/s", "in", "out"],
        [
            (
                one.topic,
                round(one.messages_per_s, 1),
                human_rate(one.bytes_per_s),
                human_rate(one.delivered_bytes_per_s),
            )
            for one in found.topics
        ],
    )
    print()
    emit_table(
        ["topic", "subscription", "keeps", "messages", "oldest", "consumers"],
        [
            (
                one.topic, one.subscription, Size(one.bytes), one.messages, human_seconds(one.oldest_age_s),
                one.consumers,
            )
            for one in found.behind
        ],
    )  # fmt: skip


@app.command()
def usage(
    bookie: Annotated[str | None, typer.Option(help="Count only the data on this bookie.")] = None,
    count: Annotated[int, typer.Option("--count", "-n", "-c", min=1, max=1000, help="Maximum number of topics.")] = 20,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the topics that use the most space on bookies, including all replicas."""

    async def body(client: Client) -> ClusterUsage:
        return await client.admin.cluster.usage(count=count, bookie=bookie)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    for broker in found.silent:
        note(f"broker {broker} did not report, so the segments that it is still writing are not counted")
    emit_table(["topic", "stored"], [(one.topic, Size(one.bytes)) for one in found.topics])


@app.command()
def level(
    raise_it: Annotated[
        bool, typer.Option("--raise", help="Enable the features that all servers support. This prevents a downgrade.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the cluster's feature level, or raises it after an upgrade."""

    async def body(client: Client) -> ClusterLevel:
        cluster = client.admin.cluster
        return await (cluster.raise_level(dry_run=dry_run) if raise_it else cluster.level())

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
        return
    if raise_it and dry_run:
        note("after this change:")
    emit_facts(
        [
            ("level", found.level),
            ("possible level", found.possible),
            ("features", ", ".join(found.features)),
            *(("outdated broker", broker) for broker in found.outdated),
            *(("outdated bookie", bookie) for bookie in found.outdated_bookies),
        ]
    )
    if found.possible > found.level:
        note("raise the level with --raise once you are sure that you will not downgrade")


app.command("policy")(policies.of_cluster)
app.command("backup")(backup.backup)
app.command("restore")(backup.restore)
app.command("undo-window")(undo_window)
