"""The console's form for the policy of a topic. Its fields come from the table in `runtime/policies.py`."""

from functools import partial
from typing import Any

from magnetar.client import Client, PolicyDescription
from magnetar.client._tooling.admin import PolicyChange
from magnetar.console.actions.action import Outcome, PageChange, notes
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Section, command, short
from magnetar.runtime.policies import POLICIES, Kind, PolicySetting, drops_backlog, option_name
from magnetar.text.policies import parse_value, shortfall_text, shown_value

UNSET = "unset"
_COLUMNS = "setting", "value", "source"
_NAMES_BY_LABEL = {setting.label: name for name, setting in POLICIES.items()}


def policy_change(client: Client, topic: str, back: tuple[str, str]) -> PageChange:
    fields = [_field(name, setting) for name, setting in POLICIES.items()]
    hint = "The topic then inherits this setting."
    fields.append(FormField(UNSET, "remove a setting", kind="select", hint=hint, choices=("", *_NAMES_BY_LABEL)))
    return PageChange(f"Policy of {short(topic)}", partial(_run, client, topic), back, fields, previews_first=True)


def _field(name: str, setting: PolicySetting) -> FormField:
    if setting.choices:
        return FormField(name, setting.label, kind="select", hint=setting.help, choices=("", *setting.choices))
    return FormField(name, setting.label, kind="number" if setting.kind is Kind.SHARDS else "text", hint=setting.help)


async def _run(client: Client, topic: str, values: Values, dry_run: bool) -> Outcome:
    typed = {name: text for name in POLICIES if (text := values.get(name, "").strip())}
    given = {name: _parsed(name, text) for name, text in typed.items()}
    unset = [_NAMES_BY_LABEL.get(label, label)] if (label := values.get(UNSET)) else []
    before = await client.admin.topics.policy(topic)
    if not given and not unset:
        current = Section("", _COLUMNS, [_row(name, before) for name in POLICIES])
        return Outcome("This is the current policy", "", [current], command=command("topics", "policy", short(topic)))
    after = await client.admin.topics.policy(topic, unset=unset, dry_run=True, **given)
    warnings = []
    if drop := await PolicyChange(client.admin, "topic", topic, before, after).first_drop():
        labels = " and ".join(POLICIES[name].label for name in drop.keys)
        warnings.append(f"The change of {labels} can drop messages of {short(topic)}")
    if drops_backlog(given):
        warnings.append("At the quota, drop-oldest deletes messages that no consumer has processed")
    if not dry_run:  # The user has confirmed a preview with the same warnings.
        after = await client.admin.topics.policy(topic, unset=unset, allow_drop=True, **given)
    options = [word for name, text in typed.items() for word in (f"--{option_name(name)}", text)]
    options += [word for name in unset for word in ("--unset", option_name(name))]
    options += ["--yes"] if warnings else []
    return Outcome(
        "This would be the new policy" if dry_run else "The policy was changed",
        "Save policy despite the warning" if warnings else "Save policy",
        _sections(before, after),
        notes([f"{warning}." for warning in (*warnings, *_affected(after))]),
        command("topics", "policy", short(topic), *options),
        basis=(_sections(before, after)[0].rows, warnings),
    )


def _affected(policy: PolicyDescription) -> list[str]:
    short = policy.below_policy
    return [shortfall_text(short)] if short is not None and short.ledgers else []


def _parsed(name: str, text: str) -> Any:
    try:
        return parse_value(name, text)
    except ValueError as error:
        raise ValueError(f"{POLICIES[name].label}: {error}") from None


def _sections(before: PolicyDescription, after: PolicyDescription) -> list[Section]:
    changed, others = [], []
    for name in POLICIES:
        if (getattr(before, name), before.sources[name]) == (getattr(after, name), after.sources[name]):
            others.append(_row(name, after))
        else:
            changed.append((*_row(name, after), Cell(shown_value(name, getattr(before, name)))))
    return [
        Section("Changed settings", (*_COLUMNS, "former value"), changed, "No setting changes."),
        Section("Other settings", _COLUMNS, others),
    ]


def _row(name: str, policy: PolicyDescription) -> tuple[Cell, ...]:
    return Cell(POLICIES[name].label), Cell(shown_value(name, getattr(policy, name))), Cell(policy.sources[name])
