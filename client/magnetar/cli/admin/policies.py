"""`magnetar topics policy`, `namespaces policy` and `cluster policy`.

Each command shows the effective policy values and their sources, or changes them. The options come from the table in
`runtime/policies.py`.
"""

import inspect
from collections.abc import Awaitable, Callable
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
from magnetar.cli.framework.confirmation import confirm_drop
from magnetar.cli.framework.output import emit_json, emit_table, note, plain
from magnetar.cli.framework.quantities import policy_parser
from magnetar.cli.framework.undo_hint import UndoHint
from magnetar.runtime.policies import (
    PERIOD_WORDS,
    POLICIES,
    Kind,
    PolicySetting,
    drops_backlog,
    option_name,
)
from magnetar.text.policies import shortfall_text, shown_value

if TYPE_CHECKING:
    from magnetar.client import Client, PolicyDescription

SHARDS_MAX = 256
_RANGES = {Kind.SHARDS: (int, 1, SHARDS_MAX), Kind.RATIO: (float, 0, 1)}
_PARSED = {Kind.RATE: "RATE", Kind.SIZE: "SIZE", **dict.fromkeys(PERIOD_WORDS, "PERIOD")}
_TEXTS = {Kind.REPLICAS: "E/W/A", Kind.NAMES: "NAMES"}
"""The options by their kind: numbers with their ranges, and the metavars of quantities and of plain texts."""

Field = Enum("Field", {name: option_name(name) for name in POLICIES}, type=str)  # type: ignore[misc]
UnsetOption = Annotated[
    list[Field] | None, typer.Option("--unset", help="Remove this value, so that it is inherited. Repeatable.")
]


def _with_values(command: Callable[..., None]) -> Callable[..., None]:
    """Adds `--yes` and an option for each policy value to a command, which receives the options as `values`."""
    own = [p for p in inspect.signature(command, eval_str=True).parameters.values() if p.name != "values"]
    first = [parameter for parameter in own if parameter.default is inspect.Parameter.empty]
    added = [_setting_option(name, setting) for name, setting in POLICIES.items()]
    added.append(_option("yes", bool, False, "--yes", help="Confirm a change that can delete messages."))

    def run(**arguments: Any) -> None:
        given = {name: arguments.pop(name) for name in POLICIES}
        values = {name: value.value if isinstance(value, Enum) else value for name, value in given.items()}
        values["allow_drop"] = arguments.pop("yes")
        if drops_backlog(values) and not (values["allow_drop"] or arguments["dry_run"]):
            fail("drop-oldest deletes messages that no consumer has processed: confirm it with --yes", EXIT_USAGE)
        command(**arguments, values=values)

    parameters = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in own]
    run.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [*parameters[: len(first)], *added, *parameters[len(first) :]]
    )
    run.__annotations__ = {}
    run.__doc__ = command.__doc__
    return run


def _setting_option(name: str, setting: PolicySetting) -> inspect.Parameter:
    option = partial(_option, name, default=None, flag=f"--{option_name(name)}", help=setting.help)
    if setting.kind in _RANGES:
        number, least, most = _RANGES[setting.kind]
        return option(number | None, min=least, max=most)
    if setting.kind in _PARSED:
        return option(str | None, parser=policy_parser(name), metavar=_PARSED[setting.kind])
    if metavar := setting.metavar or _TEXTS.get(setting.kind):
        return option(str | None, metavar=metavar)
    choices: Any = StrEnum(name, {choice: choice for choice in setting.choices})  # type: ignore[misc]
    return option(choices | None)


def _option(name: str, kind: Any, default: Any, flag: str, **arguments: Any) -> inspect.Parameter:
    annotation = Annotated[kind, typer.Option(flag, **arguments)]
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
    _run(lambda client: _change(client, "topic", topic, changes), dry_run, output, server, timeout)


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
    """Makes the changes, if there are any. Raises CommandFailed if they can drop messages and are not confirmed."""
    from magnetar.client._tooling.admin import PolicyChange

    calls: dict[str, Callable[..., Awaitable[PolicyDescription]]] = {
        "topic": partial(client.admin.topics.policy, name),
        "namespace": partial(client.admin.namespaces.policy, name),
        "cluster": client.admin.cluster.policy,
    }
    if not any(POLICIES[key].keeps for key in POLICIES if changes[key] is not None or key in changes["unset"]):
        return await calls[scope](**changes)
    before, after = await calls[scope](), await calls[scope](**changes | {"dry_run": True})
    if (drop := await PolicyChange(client.admin, scope, name, before, after).first_drop()) is not None:
        topics = drop.topic if scope == "topic" else f"the topics that inherit it, such as {drop.topic}"
        danger = f"the change of {' and '.join(map(option_name, drop.keys))} can drop messages of {topics}"
        if changes["dry_run"]:
            note(f"{danger}, so it needs --yes")
        elif not changes["allow_drop"]:
            confirm_drop(danger, can_ask=True)
    if changes["dry_run"]:
        return after
    undo = UndoHint(name if scope == "topic" else None, drop is None)
    await undo.prepare(client)
    after = await calls[scope](**changes | {"allow_drop": True})
    if after.erase_deleted == "off":
        undo.show()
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
        [(option_name(name), shown_value(name, getattr(policy, name)), policy.sources[name]) for name in POLICIES],
    )
    if policy.below_policy is not None:
        note(shortfall_text(policy.below_policy))
