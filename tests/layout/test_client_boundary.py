"""Other packages use the client's private modules and attributes only through `magnetar.client._tooling`."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]
CLIENT = ROOT / "client/magnetar/client"
USERS = [
    *(folder for folder in (ROOT / "client/magnetar").iterdir() if folder.is_dir() and folder != CLIENT),
    *(ROOT / "serving/magnetar" / name for name in ("gateway", "console", "roles")),
]


def nodes_of(folder):
    return [(file, node) for file in sorted(folder.rglob("*.py")) for node in ast.walk(ast.parse(file.read_bytes()))]


def is_private(name):
    return name.startswith("_") and not name.endswith("__")


def is_own(attribute):
    return ast.unparse(attribute.value) in ("self", "cls", "super()")


def defined_in(nodes):
    """Returns the private names of the methods, fields and attributes that the classes define."""
    names = set()
    for _, node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_own(node):
            names.add(node.attr)
        for member in node.body if isinstance(node, ast.ClassDef) else ():
            targets = getattr(member, "targets", [getattr(member, "target", member)])
            names.update(getattr(target, "name", getattr(target, "id", "")) for target in targets)
    return set(filter(is_private, names))


def crossings(nodes, attributes):
    for file, node in nodes:
        if isinstance(node, ast.Attribute) and node.attr in attributes and not is_own(node):
            yield f"{file}:{node.lineno}: {node.attr}"
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            path = ".".join(filter(None, [getattr(node, "module", ""), alias.name]))
            parts = path.replace("._tooling", "").split(".")
            if parts[:2] == ["magnetar", "client"] and any(map(is_private, parts)):
                yield f"{file}:{node.lineno}: {path}"


def test_other_packages_use_nothing_private_of_the_client():
    of_client = defined_in(nodes_of(CLIENT)) - {"_replace"}  # Named tuples have this method too.
    sample = "from magnetar.client.sync._client import Client; import magnetar.client._tooling.values; producer._router"
    assert len([*crossings((("", node) for node in ast.walk(ast.parse(sample))), of_client)]) == 2
    found = []
    for folder in USERS:
        nodes = nodes_of(folder)
        found += crossings(nodes, of_client - defined_in(nodes))  # A package may use the same name for its own things.
    assert not found, "add a function to magnetar.client._tooling"
