"""The folder tree is the architecture: these tests keep it so."""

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

import pytest

from testing.checkout import ROOT, project_files

SOURCE_ROOTS = ("proto", "metadata", "bookies", "serving", "client")
TOP_LEVEL = {*SOURCE_ROOTS, "tests", "deploy", "docs"}
IMPURE_IMPORTS = {"asyncio", "grpc", "google", "time", "random", "logging", "structlog", "threading", "socket"}
FORBIDDEN_MODULES = {"utils", "util", "common", "helpers", "helper", "base", "manager", "misc"}
FUNCTION_LINES_MAX = 70
FOLDER_MODULES_MAX = 25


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
    module = Module(path, ast.get_docstring(tree) or "", set(), [])
    for node in _statements(tree):
        if isinstance(node, ast.Import):
            module.imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            module.imported.add(node.module)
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
    assert {path.relative_to(ROOT).parts[0] for path in project_files() if path.parent != ROOT} == TOP_LEVEL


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


@pytest.mark.slow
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


def test_no_folder_has_more_modules_than_a_reader_can_scan() -> None:
    sizes = Counter(path.parent for path in sources() if path.name != "__init__.py")
    assert {folder: size for folder, size in sizes.items() if size > FOLDER_MODULES_MAX} == {}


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


def test_only_the_state_of_a_pipeline_knows_how_positions_and_windows_are_stored() -> None:
    keys = re.compile(r"\b(POSITIONS|WINDOWS)\b|[\"'](position|windows)/")
    paths = [path for path in sources() if "pipelines" in path.parts]
    assert {path.parent.name for path in paths if keys.search(path.read_text())} == {"_state"}


def test_no_module_is_named_for_nothing() -> None:
    for path in sources():
        assert path.stem not in FORBIDDEN_MODULES, path
        assert path.parent.name not in FORBIDDEN_MODULES, path


def test_every_module_says_what_it_is() -> None:
    assert [module.name for module in modules() if not module.docstring and module.path.read_text().strip()] == []


def test_the_wheel_and_the_editable_install_name_the_same_roots() -> None:
    hatch = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
    assert hatch["dev-mode-dirs"] == list(SOURCE_ROOTS)
    assert hatch["targets"]["wheel"]["packages"] == [f"{root}/magnetar" for root in SOURCE_ROOTS]


@pytest.mark.process
def test_the_client_and_the_command_start_without_what_only_servers_need() -> None:
    program = (
        "import sys; import magnetar.client, magnetar.cli.verbs; magnetar.cli.verbs.build_app(); "
        "heavy = {'rocksdict', 'pyroaring', 'uvloop', 'prometheus_client', 'structlog', 'magnetar.node'}; "
        "sys.exit(', '.join(sorted(heavy & set(sys.modules))) or 0)"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
