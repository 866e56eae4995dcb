"""Summarizes the statements that give a query's function its values, to tell an edit from data that was loaded.

`RATE = 0.9` changes its value only through an edit. `RATES = load("rates.json")` can have another value at each start,
and must not rewrite earlier results then, even if another part of the file was edited.

The search starts at the statements that register the function. It adds each statement that sets or changes a name which
the statements so far read, and follows imports into the program's other modules.
"""

import ast
import linecache
import sys
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from importlib.util import resolve_name
from types import ModuleType
from typing import Any

from magnetar.pipelines._model.sql.call_sites import CallSite
from magnetar.pipelines._runtime.edits.function_digests import is_own, package_of
from magnetar.pipelines.pipeline import Pipeline

LITERAL = "literal "
"""Begins the digest of statements that load nothing."""

_FUNCTION = ast.FunctionDef | ast.AsyncFunctionDef
_OUTPUT_CALLS = {"print", "debug", "info", "warning", "error", "exception", "critical", "basicConfig", "setLevel"}


def sources_digest(sites: Sequence[CallSite]) -> str:
    """Returns the digest for a function that these nested calls have registered, the innermost first."""
    search = _Search(sites)
    found = [one for statements in search.files.values() for one in statements if one in search.found]
    digest = sha256(" ".join(sorted(map(_text, found))).encode()).hexdigest()[:16]
    return digest if not found or any(map(_may_load, found)) else LITERAL + digest


class _Search:
    def __init__(self, sites: Sequence[CallSite]) -> None:
        self._sites, self._package = sites, package_of(sites[0].file)
        self.files: dict[str, dict[ast.AST, set[str]]] = {}
        """The statements of each file, with the names that they set."""
        self.found: set[ast.AST] = set()
        self._seen: set[tuple[str, tuple[str, ...]]] = set()
        pending = [
            (site.file, site.variables, one)
            for site in sites
            for one in self._statements(site.file)
            if _has_line(one, site.line)
        ]
        while pending:
            file, variables, statement = pending.pop()
            if statement not in self.found:
                self.found.add(statement)
                for path in _read_paths(statement):
                    pending += self._setters(file, variables, path)

    def _statements(self, file: str) -> dict[ast.AST, set[str]]:
        if file not in self.files:
            linecache.checkcache(file)
            try:
                body = ast.parse("".join(linecache.getlines(file))).body if is_own(file, self._package) else []
            except SyntaxError:  # The file has changed since it was imported.
                body = []
            lines = [site.line for site in self._sites if site.file == file]
            _remove_remarks(body, lines)
            pipelines = _pipeline_names(body, lines)
            self.files[file] = {one: set(_set_names(one)) - pipelines for one in _unnested(body, lines)}
        return self.files[file]

    def _setters(
        self, file: str, variables: Mapping[str, Any], path: tuple[str, ...]
    ) -> Iterator[tuple[str, Mapping[str, Any], ast.AST]]:
        """Yields the statements that set a dotted name such as `settings.RATE`, unless they were yielded before."""
        if not path or (file, path) in self._seen or issubclass(type(variables.get(path[0])), Pipeline):
            return
        self._seen.add((file, path))
        imported = [(variables.get(path[0]), path[1:])]
        for statement, names in self._statements(file).items():
            if names.isdisjoint((path[0], "*")):
                continue
            for one in () if isinstance(statement, _FUNCTION | ast.ClassDef) else ast.walk(statement):
                if isinstance(one, ast.ImportFrom) and (not one.level or variables.get("__package__")):
                    name = resolve_name("." * one.level + (one.module or ""), variables.get("__package__"))
                    original = next((alias.name for alias in one.names if alias.asname == path[0]), path[0])
                    imported.append((sys.modules.get(name), (original, *path[1:])))
            if not isinstance(statement, ast.Import | ast.ImportFrom):
                yield file, variables, statement
        for module, rest in imported:
            if type(module) is ModuleType and not module.__name__.startswith("magnetar."):  # It may be a checkout.
                yield from self._setters(vars(module).get("__file__") or module.__name__, vars(module), rest)


def _remove_remarks(body: list[ast.stmt], lines: Sequence[int]) -> None:
    """Removes docstrings and output, unless they contain one of the lines. Editing them changes no value."""

    def is_remark(node: ast.AST) -> bool:
        if not isinstance(node, ast.Expr) or any(_has_line(node, line) for line in lines):
            return False
        return isinstance(node.value, ast.Constant) or (isinstance(node.value, ast.Call) and _is_output(node.value))

    for node in ast.walk(ast.Module(body, [])):
        for _, children in ast.iter_fields(node):
            if isinstance(children, list):
                children[:] = [one for one in children if not is_remark(one)]


def _pipeline_names(body: Sequence[ast.AST], lines: Sequence[int]) -> set[str]:
    """Returns the variables with which these lines register functions. They would lead to all steps of the pipeline."""
    nodes = (one for statement in body for one in ast.walk(statement) if isinstance(one, ast.Attribute))
    paths = (_path(one.value) for one in nodes if _is_registration(one) and one.lineno in lines)
    return {path[0] for path in paths if len(path) == 1}


def _unnested(body: Sequence[ast.AST], lines: Sequence[int]) -> Iterator[ast.AST]:
    """Yields the statements, but takes apart the blocks that contain one of the lines, such as `def main():`."""
    for one in body:
        is_block = isinstance(one, _FUNCTION | ast.If | ast.With | ast.AsyncWith)
        if is_block and any(_has_line(inner, line) for inner in vars(one)["body"] for line in lines):
            yield from _unnested(list(ast.iter_child_nodes(one)), lines)
        else:
            yield one


def _has_line(node: ast.AST, line: int) -> bool:
    if not isinstance(node, ast.stmt):
        return False
    first: int = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
    return first <= line <= (node.end_lineno or first)


def _set_names(node: ast.AST) -> Iterator[str]:
    """Yields the names that a statement binds, and those of the objects that it may change."""
    if isinstance(node, _FUNCTION | ast.ClassDef):
        yield node.name
        yield from (name for one in ast.walk(node) if isinstance(one, ast.Global) for name in one.names)
        return
    if isinstance(node, ast.alias):
        yield (node.asname or node.name).partition(".")[0]
    elif isinstance(node, ast.arg):
        yield node.arg
    elif isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
        yield from _path(node)[:1]
    elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and not _is_output(node.value):
        called = node.value.func
        changed = (called, *node.value.args) if isinstance(called, ast.Name) else (called,)
        yield from (name for one in changed for name in _path(one)[:1])
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.comprehension):
            yield from _set_names(child)


def _read_paths(node: ast.AST) -> Iterator[tuple[str, ...]]:
    if _is_registration(node):  # The name of the pipeline would lead to all of its steps.
        return
    if isinstance(node, ast.Name | ast.Attribute):
        yield _path(node)
    if isinstance(node, _FUNCTION) and any(isinstance(one, ast.Global) for one in node.body):
        yield (node.name,)  # Its calls set the variables.
    own = _own_names(node)
    for child in ast.iter_child_nodes(node):
        is_outside = isinstance(child, ast.arguments)  # The enclosing scope computes the defaults.
        yield from (path for path in _read_paths(child) if path and (is_outside or path[0] not in own))


def _own_names(node: ast.AST) -> set[str]:
    """Returns the variables of a function, a loop or a `with` block. Other statements may use the same names."""
    parts: Sequence[ast.AST] = ()
    if isinstance(node, _FUNCTION):
        parts = node.args, *node.body
    elif isinstance(node, ast.With):
        parts = node.items
    elif isinstance(node, ast.For):
        parts = [node.target]
    elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
        parts = [one.target for one in node.generators]
    own, shared, pending = set[str](), set[str](), list(parts)
    while pending:
        one = pending.pop()
        if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store):
            own.add(one.id)
        elif isinstance(one, ast.arg):
            own.add(one.arg)
        elif isinstance(one, ast.Global | ast.Nonlocal):
            shared.update(one.names)
        elif not isinstance(one, _FUNCTION | ast.Lambda | ast.ClassDef | ast.comprehension):
            pending += ast.iter_child_nodes(one)
    return own - shared


def _is_output(call: ast.Call) -> bool:
    return not _OUTPUT_CALLS.isdisjoint(_path(call.func)[-1:])


def _path(node: ast.AST) -> tuple[str, ...]:
    if isinstance(node, ast.Attribute):
        return (*before, node.attr) if (before := _path(node.value)) else ()
    if isinstance(node, ast.Subscript):
        return _path(node.value)
    return (node.id,) if isinstance(node, ast.Name) else ()


def _is_registration(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "function"


def _may_load(node: ast.AST) -> bool:
    """Returns whether a statement can give other values at the next start. Another module may fill an empty value."""
    if isinstance(node, _FUNCTION):
        return any(isinstance(one, ast.Global) for one in ast.walk(node)) or any(map(_may_load, node.args.defaults))
    if isinstance(node, ast.Call) and _is_registration(node.func):
        return any(map(_may_load, node.args))
    if isinstance(node, ast.Dict | ast.List | ast.Constant) and ast.unparse(node) in ("{}", "[]", "None"):
        return True
    is_computed = isinstance(node, ast.Call | ast.Attribute | ast.Subscript | ast.arg)
    return is_computed or any(map(_may_load, ast.iter_child_nodes(node)))


def _text(node: Any) -> str:
    """Like `ast.dump`, but without the empty fields that differ between versions of Python."""
    if isinstance(node, ast.AST):
        fields = (f"{name}={_text(value)}" for name, value in ast.iter_fields(node) if value not in (None, []))
        return f"{type(node).__name__}({' '.join(fields)})"
    return " ".join(map(_text, node)) if isinstance(node, list) else ascii(node)
