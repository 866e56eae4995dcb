"""Recognises a test file that two releases have in common, so that it runs only once."""

import ast
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path


def without_repeats(tests: Path, names: Sequence[str], seen: set[str]) -> list[str]:
    """Returns the names except those of files whose fingerprint is in `seen`, and adds the new fingerprints to it.

    The name of a single test is always returned. The test of the manual is such a test, and its pages differ.
    """
    found = {name: _fingerprint(tests, name) for name in names if "::" not in name}
    new = [name for name in names if found.get(name) not in seen]
    seen.update(found.values())
    return new


def _fingerprint(tests: Path, file: str) -> str:
    """Returns a digest of the code of a test file, of its conftest files, and of all that they import from `tests`."""
    code: dict[Path, str] = {}
    unread = [Path(file), *(folder / "conftest.py" for folder in Path(file).parents)]
    while unread:
        if (path := unread.pop()) not in code and (tests / path).is_file():
            tree = ast.parse((tests / path).read_bytes())
            code[path] = ast.dump(tree)
            unread += _possible_imports(tree, path.parent)
    return sha256(repr(sorted(code.items())).encode()).hexdigest()


def _possible_imports(tree: ast.Module, folder: Path) -> Iterator[Path]:
    """Yields each file that an import could mean, relative to the tests or to the importing file's folder."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        module = getattr(node, "module", None) or ""
        for name in filter(None, (module, *(f"{module}.{alias.name}" for alias in node.names))):
            for start in (Path(), folder, folder.parent):
                path = start.joinpath(*name.split("."))
                yield from (path.with_suffix(".py"), path / "__init__.py")
