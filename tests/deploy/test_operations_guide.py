"""What the operators' pages name exists: verbs, options, settings and metrics. (`tests/cluster` runs its commands.)"""

import re
from typing import Any

import pytest
from docs.manual import OPERATIONS, text_of

from magnetar.node.telemetry import new_registry
from magnetar.roles.process import SETTINGS
from testing.command_tree import command_tree
from testing.metric_families import registry_of_all_roles

GUIDE = text_of(OPERATIONS)
BLOCKS = "".join(re.findall(r"^```sh\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)).replace("\\\n", " ")
COMMANDS = sorted(
    set(re.findall(r"\bmagnetar ([a-z][^|<>&;)\n]*)", BLOCKS))
    | set(re.findall(r"^ *start \S+ ([a-z].*)$", BLOCKS, re.MULTILINE))
)


def metric_names() -> set[str]:
    names: set[str] = set()
    for family in [*registry_of_all_roles().collect(), *new_registry().collect()]:
        names |= {family.name, f"{family.name}_total" if family.type == "counter" else f"{family.name}_count"}
    return names


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_names_verbs_options_and_settings_that_exist(command: str) -> None:
    words = command.split()
    verb: Any = command_tree()
    role = words[0]
    while hasattr(verb, "commands"):
        verb = verb.commands[words.pop(0)]
    options = {name for parameter in verb.params for name in parameter.opts}
    assert {word for word in words if word.startswith("--")} <= options
    keys = {words[place + 1].partition("=")[0] for place, word in enumerate(words) if word == "--set"}
    assert keys <= (set(SETTINGS[role].model_fields) if role in SETTINGS else set())


def test_every_metric_that_is_explained_exists() -> None:
    assert set(re.findall(r"`(magnetar_[a-z_]+)`", GUIDE)) <= metric_names()
