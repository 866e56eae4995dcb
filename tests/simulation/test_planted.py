"""Checks that each planted bug replaces something that exists. After a rename, the bug would have no effect."""

import ast
import builtins
import importlib
import inspect
import re
from pathlib import Path

import pytest

FILES = sorted(Path(__file__).parent.glob("planted*.py"))


@pytest.mark.parametrize("file", FILES, ids=[file.stem for file in FILES])
def test_what_planted_bugs_replace_exists(file: Path) -> None:
    module = importlib.import_module(f"simulation.{file.stem}")
    replaced = [
        (getattr(module, target.value.id), target.attr)
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Assign)
        for target in node.targets
        if isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name) and hasattr(module, target.value.id)
    ]
    assert replaced
    assert [name for owner, name in replaced if not has_member(owner, name) and not hasattr(builtins, name)] == []


@pytest.mark.parametrize("file", FILES, ids=[file.stem for file in FILES])
def test_what_planted_bugs_use_exists(file: Path) -> None:
    """Checks the attributes of imported names, and those of `self` in the functions that replace methods."""
    module = importlib.import_module(f"simulation.{file.stem}")
    tree = ast.parse(file.read_text())
    missing = [
        f"{name}.{attribute}"
        for name, attribute in attributes_in(tree)
        if hasattr(module, name)
        and not has_member(getattr(module, name), attribute)
        and not hasattr(builtins, attribute)
    ]
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and function.args.args:
            first = function.args.args[0]
            if first.arg == "self" and isinstance(first.annotation, ast.Name) and first.annotation.id != "Any":
                owner = getattr(module, first.annotation.id)
                used = {attribute for name, attribute in attributes_in(function) if name == "self"}
                missing += [f"{owner.__name__}.{attribute}" for attribute in used - members_of(owner)]
    assert missing == []


@pytest.mark.parametrize("file", FILES, ids=[file.stem for file in FILES])
def test_planted_functions_take_the_positional_arguments_of_those_that_they_replace(file: Path) -> None:
    module = importlib.import_module(f"simulation.{file.stem}")
    stale = []
    for plant in ast.parse(file.read_text()).body:
        defined = {one.name: one for one in ast.walk(plant) if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
        for node in (one for one in ast.walk(plant) if isinstance(one, ast.Assign)):
            new = node.value if isinstance(node.value, ast.Lambda) else defined.get(getattr(node.value, "id", ""))
            for owner, name in attributes_in(node.targets[0]) if new and not new.args.vararg else ():
                old = getattr(getattr(module, owner, None), name, None)
                if inspect.isfunction(old) and len(new.args.args) < old.__code__.co_argcount:
                    stale.append(f"{owner}.{name}")
    assert stale == []


def attributes_in(tree: ast.AST) -> set[tuple[str, str]]:
    found = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return {(node.value.id, node.attr) for node in found if isinstance(node.value, ast.Name)}


def has_member(owner: object, name: str) -> bool:
    """Returns whether the attribute exists. A planted property can also replace an attribute of instances."""
    return hasattr(owner, name) or (isinstance(owner, type) and name in members_of(owner))


def members_of(owner: type) -> set[str]:
    """Returns the attributes of the class, its fields, and the attributes that its methods assign."""
    members = set(dir(owner))
    for base in owner.__mro__:
        members.update(getattr(base, "__annotations__", ()))
        if base.__module__.startswith("magnetar."):
            members.update(re.findall(r"self\.(\w+)(?=[^\n(]*=)", inspect.getsource(base)))
    return members
