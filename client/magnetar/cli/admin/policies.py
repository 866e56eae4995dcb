"""`magnetar topics policy`, `namespaces policy` and `cluster policy`.

Each command shows the effective policy values and their sources, or changes them. To add a policy value, add an entry
to VALUES.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum, StrEnum
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    fail,
    run_with_client,
)
from magnetar.cli.framework.drop_warnings import warn_of_policy
from magnetar.cli.framework.output import emit_json, emit_table, note, plain
from magnetar.cli.framework.quantities import (
    human_period,
    human_rate,
    human_size,
    parse_period,
    parse_size,
    parse_traffic,
)

if TYPE_CHECKING:
    from magnetar.client import Client, PolicyDescription

SHARDS_MAX = 256


class Auto(StrEnum):
    on = "on"
    off = "off"
    by_use = "by-use"


class OnOff(StrEnum):
    on = "on"
    off = "off"


class Racks(StrEnum):
    prefer = "prefer"
    strict = "strict"


class Cleanup(StrEnum):
    delete = "delete"
    compact = "compact"
    compact_delete = "compact,delete"


class AtQuota(StrEnum):
    wait = "wait"
    drop_oldest = "drop-oldest"


@dataclass(frozen=True, slots=True)
class Value:
    """A policy value. `option` holds the arguments for typer.Option, and `zero` is the text shown for 0."""

    kind: type
    option: dict[str, Any]
    shown: Callable[[Any], str] = str
    zero: str = ""

    def show(self, value: Any) -> str:
        return self.zero if self.zero and not value else self.shown(value)


def _shards(text: str) -> Value:
    return Value(int, {"min": 1, "max": SHARDS_MAX, "help": text})


def _size(text: str, zero: str) -> Value:
    return Value(int, {"parser": parse_size, "metavar": "SIZE", "help": text}, human_size, zero)


def _period(text: str, zero: str) -> Value:
    return Value(float, {"parser": parse_period, "metavar": "PERIOD", "help": text}, _shown_period, zero)


def _shown_period(period: timedelta) -> str:
    return human_period(period.total_seconds())


VALUES = {
    "auto": Value(Auto, {"help": "Split and merge shards automatically. by-use: only in auto-created topics."}),
    "min_shards": _shards("Minimum number of shards that automatic merges leave."),
    "max_shards": _shards("Maximum number of shards that automatic splits create."),
    "split_above": Value(
        int,
        {
            "parser": parse_traffic,
            "metavar": "RATE",
            "help": "Split a shard whose traffic exceeds this rate, such as 16MB/s.",
        },
        human_rate,
    ),
    "retention": _period("How long acknowledged messages are kept after they were published, such as 7d.", "none"),
    "retention_bytes": _size("Maximum size of the acknowledged messages kept per shard, such as 10GB.", "no limit"),
    "ttl": _period("Drop messages at this age, even if they are not acknowledged.", "never"),
    "quota_bytes": _size("Maximum backlog of a subscription per shard.", "no limit"),
    "quota_action": Value(
        AtQuota, {"help": "Whether a full quota blocks producers or drops the oldest messages of the backlog."}
    ),
    "expire_subscriptions": _period("Delete a subscription that has had no consumer for this long.", "never"),
    "replicas": Value(
        str, {"metavar": "E/W/A", "help": "Ensemble size, write quorum and ack quorum of new segments, such as 3/3/2."}
    ),
    "racks": Value(Racks, {"help": "strict: confirm a message only when two racks have stored it."}),
    "offload_after": Value(
        str,
        {
            "parser": lambda text: text if text == "never" else parse_period(text),
            "metavar": "PERIOD",
            "help": "Upload closed segments to the object store at this age: 0, a period, or never.",
        },
        lambda period: "never" if period is None else _shown_period(period) if period else "at once",
    ),
    "local_retention": _period("Remove archived segments from the bookies at this age.", "0s"),
    "local_bytes": _size("Remove archived segments early while a shard exceeds this size on bookies.", "no limit"),
    "cleanup": Value(Cleanup, {"help": "compact: keep the last message of each key. Only for a topic."}),
    "compaction_lag": _period("Do not compact messages until they are this old.", "none"),
    "compaction_max_lag": _period("Compact messages at this age, regardless of the ratio.", "the lag + 7d"),
    "compaction_ratio": Value(
        float, {"min": 0, "max": 1, "help": "Compact a shard when this share of it is uncompacted."}, "{:g}".format
    ),
    "tombstone_retention": _period("How long a tombstone is kept after it was first compacted.", "none"),
    "compare_keys": Value(OnOff, {"help": "off: delete messages without searching other partitions for their keys."}),
    "idempotency_window": _period("How long a repeated idempotency key is recognized.", "none"),
    "pulsar_deduplication": Value(OnOff, {"help": "on: drop repeated sequence ids of Pulsar's producers."}),
    "pulsar_schemas": Value(
        str, {"metavar": "MODE", "help": "Schema compatibility for Pulsar's clients, such as full, backward or none."}
    ),
    "geo": Value(OnOff, {"help": "off: do not copy a topic to the peer of its geo-replicated namespace."}),
    "geo_subscriptions": Value(
        str,
        {
            "metavar": "NAMES",
            "help": "Subscriptions and Kafka groups that fail over, such as 'billing,audit-*' or '*,!audit'.",
        },
        lambda names: "all if one-way" if names is None else names or "none",
    ),
}
"""The policy values by their field names in PolicyDescription, which are also the names of the options."""

Field = Enum("Field", {name: name.replace("_", "-") for name in VALUES}, type=str)  # type: ignore[misc]
UnsetOption = Annotated[
    list[Field] | None, typer.Option("--unset", help="Remove this value, so that it is inherited. Repeatable.")
]


def _with_values(command: Callable[..., None]) -> Callable[..., None]:
    """Adds `--yes` and an option for each policy value to a command, which receives the options as `values`."""
    own = [p for p in inspect.signature(command, eval_str=True).parameters.values() if p.name != "values"]
    first = [parameter for parameter in own if parameter.default is inspect.Parameter.empty]
    added = [
        _option(name, value.kind | None, None, f"--{name.replace('_', '-')}", **value.option)
        for name, value in VALUES.items()
    ]
    added.append(_option("yes", bool, False, "--yes", help="Confirm a change that can delete messages."))

    def run(**arguments: Any) -> None:
        given = {name: arguments.pop(name) for name in VALUES}
        values = {name: value.value if isinstance(value, Enum) else value for name, value in given.items()}
        is_confirmed = arguments.pop("yes") or arguments["dry_run"]
        if given["quota_action"] is AtQuota.drop_oldest and not is_confirmed:
            fail("drop-oldest deletes messages that no consumer has processed: confirm it with --yes", EXIT_USAGE)
        command(**arguments, values=values | ({"is_confirmed": is_confirmed} if "topic" in arguments else {}))

    parameters = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in own]
    run.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [*parameters[: len(first)], *added, *parameters[len(first) :]]
    )
    run.__annotations__ = {}
    run.__doc__ = command.__doc__
    return run


def _option(name: str, kind: Any, default: Any, *flags: str, **arguments: Any) -> inspect.Parameter:
    annotation = Annotated[kind, typer.Option(*flags, **arguments)]
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


@_with_values
def of_topic(
    topic: TopicArgument,
    values: dict[str, Any],
    unset: UnsetOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or changes a topic's policy for automatic splits and merges, retention and quotas."""
    changes = _changes(values, unset, dry_run)
    is_confirmed = changes.pop("is_confirmed")

    async def change(client: Client) -> PolicyDescription:
        if not is_confirmed and (values["cleanup"] is not None or "cleanup" in changes["unset"]):
            await _check_empty(client, topic, values["cleanup"] or "delete")
        return await _change(client, "topic", topic, changes)

    _run(change, dry_run, output, server, timeout)


async def _check_empty(client: Client, topic: str, cleanup: str) -> None:
    """Raises OrderRefused if the cleanup policy of a topic with messages would change."""
    from magnetar.client import OrderRefused

    if (await client.admin.topics.policy(topic)).cleanup != cleanup:
        shards = (await client.admin.topics.describe(topic)).shards
        if any(shard.end_offset > shard.start_offset for shard in shards):
            raise OrderRefused(
                "changing the cleanup policy can delete the topic's messages: confirm the change with --yes"
            )


@_with_values
def of_namespace(
    namespace: Annotated[str, typer.Argument(help="tenant/namespace, such as public/default.")],
    values: dict[str, Any],
    unset: UnsetOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or changes a namespace's policy. Its topics inherit the values that they do not set."""
    changes = _changes(values, unset, dry_run)
    _run(lambda client: _change(client, "namespace", namespace, changes), dry_run, output, server, timeout)


@_with_values
def of_cluster(
    values: dict[str, Any],
    unset: UnsetOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows or changes the cluster's policy. Namespaces and topics inherit the values that they do not set."""
    changes = _changes(values, unset, dry_run)
    _run(lambda client: _change(client, "cluster", "", changes), dry_run, output, server, timeout)


def _changes(values: dict[str, Any], unset: list[Any] | None, dry_run: bool) -> dict[str, Any]:
    return {**values, "unset": [field.name for field in unset or ()], "dry_run": dry_run}


async def _change(client: Client, scope: str, name: str, changes: dict[str, Any]) -> PolicyDescription:
    """Makes the changes, if there are any, and warns if they can drop messages."""
    from magnetar.client._admin.definitions.keys import POLICY_KEYS

    calls: dict[str, Callable[..., Awaitable[PolicyDescription]]] = {
        "topic": partial(client.admin.topics.policy, name),
        "namespace": partial(client.admin.namespaces.policy, name),
        "cluster": client.admin.cluster.policy,
    }
    if not any(POLICY_KEYS[key].keeps for key in VALUES if changes[key] is not None or key in changes["unset"]):
        return await calls[scope](**changes)
    before = await calls[scope]()
    after = await calls[scope](**changes)
    await warn_of_policy(client, scope, name, before, after)
    return after


def _run(
    body: Callable[[Client], Awaitable[PolicyDescription]], dry_run: bool, output: Output, server: str, timeout: float
) -> None:
    show(run_with_client(server, timeout, body), dry_run, output)


def show(policy: PolicyDescription, dry_run: bool, output: Output) -> None:
    if output is Output.json:
        emit_json({**plain(policy), "dry_run": dry_run})
        return
    if dry_run:
        note("after this change:")
    emit_table(
        ["policy", "value", "from"],
        [
            (name.replace("_", "-"), value.show(getattr(policy, name)), policy.sources[name])
            for name, value in VALUES.items()
        ],
    )
