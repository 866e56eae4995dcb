"""The folder tree is the architecture: these tests keep it so."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
SOURCE_ROOTS = ("proto", "metadata", "bookies", "serving", "client")
TOP_LEVEL = {*SOURCE_ROOTS, "tests", "deploy", "docs"}
BLOCKING_FACADE = ROOT / "client/magnetar/client/sync.py"
"""Has the class names of what it wraps."""

IMPURE_IMPORTS = {"asyncio", "grpc", "google", "time", "random", "logging", "structlog", "threading", "socket"}
FORBIDDEN_MODULES = {"utils", "util", "common", "helpers", "helper", "base", "manager", "misc"}
FUNCTION_LINES_MAX = 70


def sources() -> Iterator[Path]:
    for root in SOURCE_ROOTS:
        for path in sorted((ROOT / root).rglob("*.py")):
            if not path.name.endswith("_pb2.py"):
                yield path


class Module(NamedTuple):
    """What these tests ask about a source file.

    imported    names of modules, as the file has them
    functions   name, first line and number of lines of each
    """

    path: Path
    docstring: str
    imported: set[str]
    classes: list[str]
    functions: list[tuple[str, int, int]]

    @property
    def name(self) -> str:
        return str(self.path.relative_to(ROOT))

    @property
    def is_pure(self) -> bool:
        """Modules that say so, and all formats."""
        return bool(re.search(r"\bPure\b", self.docstring)) or self.path.parent.name == "wire"


@cache
def modules() -> list[Module]:
    """All source files, each parsed once."""
    return [_parsed(path) for path in sources()]


def _parsed(path: Path) -> Module:
    tree = ast.parse(path.read_text())
    module = Module(path, ast.get_docstring(tree) or "", set(), [], [])
    for node in _statements(tree):
        if isinstance(node, ast.Import):
            module.imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            module.imported.add(node.module)
        elif isinstance(node, ast.ClassDef):
            module.classes.append(node.name)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            module.functions.append((node.name, node.lineno, (node.end_lineno or node.lineno) - node.lineno + 1))
    return module


def _statements(tree: ast.Module) -> Iterator[ast.AST]:
    """All of them, however deep. Without expressions, which are most of a tree and contain none."""
    found: list[ast.AST] = [tree]
    for node in found:
        yield node
        for block in ("body", "orelse", "finalbody", "handlers", "cases"):
            found.extend(getattr(node, block, ()))


def test_the_top_level_folders_are_the_fixed_ones() -> None:
    listing = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    )  # fmt: skip
    folders = {line.partition("/")[0] for line in listing.stdout.splitlines() if "/" in line}
    assert {folder for folder in folders if not folder.startswith(".")} == TOP_LEVEL


def test_the_namespace_package_has_no_init_file_and_every_subpackage_has_one() -> None:
    for root in SOURCE_ROOTS:
        namespace = ROOT / root / "magnetar"
        assert not (namespace / "__init__.py").exists()
        for folder in {path.parent for path in namespace.rglob("*.py")} - {namespace}:
            assert (folder / "__init__.py").exists(), folder
        for package in namespace.iterdir():
            if package.is_dir() and package.name != "__pycache__":
                assert (package / "py.typed").exists(), package


def test_only_python_m_magnetar_is_outside_of_every_subpackage() -> None:
    assert [
        str(path.relative_to(ROOT)) for root in SOURCE_ROOTS for path in (ROOT / root / "magnetar").glob("*.py")
    ] == ["client/magnetar/__main__.py"]


def test_every_source_root_has_a_readme() -> None:
    for folder in TOP_LEVEL - {"docs"}:
        assert (ROOT / folder / "README.md").exists(), folder


def test_pure_modules_import_nothing_that_acts() -> None:
    def acts(imported: str) -> bool:
        is_message = imported == "magnetar.v1" or (imported.startswith("magnetar.") and imported.endswith("_pb2"))
        return is_message or imported.partition(".")[0] in IMPURE_IMPORTS

    pure = [module for module in modules() if module.is_pure]
    assert pure
    assert {module.name: found for module in pure if (found := set(filter(acts, module.imported)))} == {}


def test_a_core_and_its_task_have_one_noun() -> None:
    """`recovery.py` decides and is pure, `recovery_task.py` acts."""
    tasks = [path for path in sources() if path.stem.endswith("_task")]
    cores = [path.with_name(f"{path.stem.removesuffix('_task')}.py") for path in tasks]
    assert tasks
    pure = {module.path for module in modules() if module.is_pure}
    assert [core for core in cores if core not in pure] == []


def test_no_two_modules_of_a_package_differ_by_their_ending_alone() -> None:
    """`audit.py` beside `auditor.py` does not say which of them decides."""
    stems = Counter((path.parent, re.sub(r"(e?rs?|ors?|ings?|s|e)$", "", path.stem)) for path in sources())
    assert [stem for stem, count in stems.items() if count > 1 and len(stem[1]) > 4] == []


def test_a_class_name_means_one_thing() -> None:
    names = Counter(name for module in modules() if module.path != BLOCKING_FACADE for name in module.classes)
    assert {name for name, count in names.items() if count > 1} == set()


def test_functions_fit_a_screen() -> None:
    assert [
        f"{module.name}:{line} {name} has {lines} lines"
        for module in modules()
        for name, line, lines in module.functions
        if lines > FUNCTION_LINES_MAX
    ] == []


def test_channels_are_opened_in_one_place() -> None:
    """There they get the options that all need: no proxy, a limit on messages, pings."""
    opening = [path for path in sources() if re.search(r"\b(in)?secure_channel\(", path.read_text())]
    assert opening == [ROOT / "proto/magnetar/rpc/channel.py"]


def test_no_module_is_named_for_nothing() -> None:
    for path in sources():
        assert path.stem not in FORBIDDEN_MODULES, path
        assert path.parent.name not in FORBIDDEN_MODULES, path


def test_every_module_says_what_it_is() -> None:
    assert [module.name for module in modules() if not module.docstring and module.path.read_text().strip()] == []


def test_source_and_tests_have_none_of_the_words_that_the_field_has_terms_for() -> None:
    """docs/contributing.md lists the terms. A docstring that begins with "Of" says nothing without its name."""
    words = re.compile(r"(?<![a-z])(heirs?|anew|whoever|somebody|mended)(?![a-z])", re.IGNORECASE)
    private = re.compile(words.pattern + r'|(?-i:("""|// |# |help=")Of )', re.IGNORECASE)
    protos = sorted((ROOT / "proto").rglob("*.proto"))
    found = {path.name: word[0] for path in [*sources(), *protos] if (word := private.search(path.read_text()))}
    others = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("tests/**/*.md"), *ROOT.glob("docs/*.md")]
    found |= {path.name: word[0] for path in others if (word := words.search(path.read_text()))}
    del found["test_layout.py"], found["contributing.md"]  # They list the words.
    assert found == {}


def test_the_wheel_and_the_editable_install_name_the_same_roots() -> None:
    hatch = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
    assert hatch["dev-mode-dirs"] == list(SOURCE_ROOTS)
    assert hatch["targets"]["wheel"]["packages"] == [f"{root}/magnetar" for root in SOURCE_ROOTS]


def test_the_client_and_the_command_start_without_what_only_servers_need() -> None:
    program = (
        "import sys; import magnetar.client, magnetar.cli.verbs; magnetar.cli.verbs.build_app(); "
        "heavy = {'rocksdict', 'pyroaring', 'uvloop', 'prometheus_client', 'structlog', 'magnetar.node'}; "
        "sys.exit(', '.join(sorted(heavy & set(sys.modules))) or 0)"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
