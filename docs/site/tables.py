"""Generates the pages of subcommands, settings, metrics and alerts: `make references`.

The pages are committed, so that they can be read without building the site. A test fails if one is outdated.
"""

import inspect
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, EnumType
from pathlib import Path
from typing import Any

import yaml

from magnetar.node.telemetry import new_registry
from magnetar.roles.process import SETTINGS
from testing.command_tree import command_tree
from testing.metric_families import registry_of_all_roles

ROOT = Path(__file__).resolve().parents[2]
SETTING = re.compile(r"((?:^# .*\n)+)#?([a-z_]+) = .*$", re.MULTILINE)
ADVICE = tomllib.loads((ROOT / "docs/site/metrics.toml").read_text())
COMMON_ARGUMENT_USES_MIN = 8
SHARED_OPTIONS_MIN = 3
GUIDES = {
    "access": "security/access",
    "apply": "topics/definitions",
    "bench": "reference/benchmarks",
    "bookies": "operations/bookies",
    "certs": "security/tls",
    "console": "topics/console",
    "gateway": "operations/gateways",
    "geo": "operations/geo",
    "kafka": "clients/kafka-migration",
    "limits": "operations/limits",
    "mirror": "pipelines/postgres",
    "outbox": "clients/outbox",
    "rebalance": "operations/rebalance",
    "run": "pipelines/index",
    "schemas": "topics/schema-registry",
    "sql": "pipelines/querying",
    "tier": "operations/tiering",
    "transactions": "clients/transactions",
    "why": "topics/troubleshooting",
}

type Row = tuple[str, str]


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [headings, ["---"] * len(headings), *rows]
    return "\n".join(f"| {' | '.join(' '.join(cell.split()) for cell in line)} |" for line in lines)


def text(value: str) -> str:
    """Escapes the characters that Markdown would interpret, except between backticks."""
    escaped = {"<": "&lt;", "|": r"\|", "[": r"\[", "*": r"\*"}
    return re.sub(r"`[^`]*`|[<|\[*]", lambda found: escaped.get(found[0], found[0]), value)


def parameter_row(parameter: Any) -> Row:
    names = [name if name[0] == "-" else name.upper() for name in (*parameter.opts, *parameter.secondary_opts)]
    default = parameter.default.value if isinstance(parameter.default, Enum) else parameter.default
    kind = parameter.type_descriptor.annotation
    sentences = [text(parameter.help)]
    if isinstance(kind, EnumType):
        sentences.append(f"One of {', '.join(f'`{one.value}`' for one in kind)}.")
    if parameter.required and names[0][0] == "-":
        sentences.append("Required.")
    elif not parameter.required and default not in (None, "", ()) and not isinstance(default, bool):
        sentences.append(f"Default: `{default}`.")
    return ", ".join(f"`{name}`" for name in names), " ".join(sentences)


def commands_below(group: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yields each subcommand and group with the words that lead to it, in the order of the page."""
    for word in getattr(group, "commands", ()) if words else group.list_commands(None):
        yield (*words, word), group.commands[word]
        yield from commands_below(group.commands[word], (*words, word))


def parameters(rows: list[Row], tables: dict[str, list[Row]], name: str) -> Iterator[str]:
    """Yields a subcommand's table, and adds it to `tables`. Options that an earlier table has too become a link."""
    options = [row for row in rows if row[0].startswith("`-")]
    earlier = max(tables, key=lambda one: len({*tables[one]} & {*options}), default="")
    shared = [row for row in options if row in tables.get(earlier, ())]
    if len(shared) < SHARED_OPTIONS_MIN:
        shared = []
    tables[name] = [row for row in rows if row not in shared]
    if tables[name]:
        yield table(("Parameter", "Meaning"), tables[name])
    if shared:
        link = f"[{earlier}](#magnetar-{earlier.replace(' ', '-')})"
        yield f"It shares these options with {link}: {', '.join(names for names, _ in shared)}."


def subcommands() -> Iterator[str]:
    yield "# All subcommands"
    yield "`make references` generates this page from `--help`. It omits the [common options](cli.md#common-options)."
    tree = command_tree()
    panels: dict[str, list[str]] = {}
    for name in tree.list_commands(None):
        panels.setdefault(tree.commands[name].rich_help_panel, []).append(f"[{name}](#magnetar-{name})")
    yield table(("Purpose", "Subcommands"), [(title, ", ".join(links)) for title, links in panels.items()])
    uses = Counter(parameter_row(one) for _, command in commands_below(tree) for one in command.params)
    arguments = [row for row, count in uses.items() if count >= COMMON_ARGUMENT_USES_MIN and row[0][1] != "-"]
    yield "These arguments have the same meaning in every subcommand that does not describe them:"
    yield table(("Argument", "Meaning"), arguments)
    # This subcommand has all the common options, and no others.
    common = {parameter_row(one) for one in tree.commands["brokers"].commands["undrain"].params if not one.required}
    tables: dict[str, list[Row]] = {}
    for words, command in commands_below(tree):
        name = " ".join(words)
        yield f"{'##' if len(words) == 1 else '###'} magnetar {name}"
        guide = f" See the [guide](../{GUIDES[name]}.md)." if name in GUIDES else ""
        yield text(inspect.cleandoc(command.help)) + guide
        positional = [(one.opts[0].upper(), one.required) for one in command.params if one.opts[0][0] != "-"]
        if positional:
            yield f"Arguments: `{' '.join(word if required else f'[{word}]' for word, required in positional)}`"
        rows = [row for row in map(parameter_row, command.params) if row not in common and row not in arguments]
        yield from parameters(rows, tables, name)


def settings() -> Iterator[str]:
    yield "# All settings"
    yield (
        "`make references` generates this page from the files in [deploy/settings/](../../deploy/settings).\n"
        "[Run a cluster](../operations/index.md#settings) explains how to pass settings. A size is a number of\n"
        "bytes, or text such as `64MiB` or `10MB`. `magnetar standalone` is configured only through its options."
    )
    for role, model in SETTINGS.items():
        found = SETTING.findall((ROOT / f"deploy/settings/{role}.toml").read_text())
        assert {key for _, key in found} == set(model.model_fields), f"update deploy/settings/{role}.toml"
        yield f"## magnetar {role}"
        yield table(("Setting", "Meaning"), [(f"`{key}`", text(re.sub("(?m)^# ", "", about))) for about, key in found])


def metrics() -> Iterator[str]:
    yield "# Server metrics"
    yield (
        "`make references` generates this page from the servers' help texts and `docs/site/metrics.toml`.\n"
        "[Monitoring](../operations/monitoring.md#metrics) explains how to collect the metrics. Servers also export\n"
        "the standard `process_*` metrics and `python_info`."
    )
    rows = {}
    for registry in (registry_of_all_roles(), new_registry()):
        for family in registry.collect():
            name = family.name + ("_total" if family.type == "counter" else "")
            if name.startswith("magnetar_"):
                # A family has no samples until its labels are first used, so the collector is asked too.
                labels = {label for sample in family.samples for label in sample.labels} - {"le"}
                labels.update(getattr(registry._names_to_collectors.get(name), "_labelnames", ()))
                kind = family.type + (f" by {', '.join(f'`{one}`' for one in sorted(labels))}" if labels else "")
                meaning = ". ".join(filter(None, (text(family.documentation.rstrip(".")), ADVICE["note"].get(name))))
                rows[name] = (f"`{name}`", kind, meaning, ADVICE["investigate"].get(name, ""))
    unknown = {*ADVICE["note"], *ADVICE["investigate"]} - set(rows)
    assert not unknown, f"docs/site/metrics.toml names metrics that do not exist: {unknown}"
    yield table(("Metric", "Type", "Meaning", "When to investigate"), sorted(rows.values()))


def alert_row(rule: dict[str, Any]) -> tuple[str, ...]:
    name, annotations = rule["alert"], rule["annotations"]
    summary = re.sub(r"\{\{ \$(?:labels\.)?(\w+).*?\}\}", lambda found: found[1].upper(), annotations["summary"])
    remedy = f"{text(annotations['description'])} {ADVICE['alert'].get(name, '')}"
    return f"`{name}`", rule["labels"]["severity"], text(summary[0].upper() + summary[1:]), remedy


def alerts() -> Iterator[str]:
    yield "# Alerts"
    yield (
        "`make references` generates this page from the [rules for Prometheus](../../deploy/prometheus/alerts.yaml).\n"
        "[Monitoring](monitoring.md#metrics) explains how to load them. When an alert fires, first run\n"
        "`magnetar cluster health`. Handle a critical alert immediately, and any other within a day."
    )
    groups = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yaml").read_text())["groups"]
    unknown = set(ADVICE["alert"]) - {rule["alert"] for group in groups for rule in group["rules"]}
    assert not unknown, f"docs/site/metrics.toml names alerts that do not exist: {unknown}"
    for group in groups:
        name = group["name"].removeprefix("magnetar-")
        yield "## Geo-replication" if name == "geo" else f"## {name.capitalize()}"
        yield table(("Alert", "Severity", "What is happening", "What to do"), map(alert_row, group["rules"]))


def pages() -> dict[Path, str]:
    """Returns the text that each generated page should have."""
    paragraphs = {
        "reference/subcommands.md": subcommands(),
        "reference/settings.md": settings(),
        "reference/metrics.md": metrics(),
        "operations/alerts.md": alerts(),
    }
    return {ROOT / "docs" / page: "\n\n".join(parts) + "\n" for page, parts in paragraphs.items()}


if __name__ == "__main__":
    for path, content in pages().items():
        path.write_text(content)
