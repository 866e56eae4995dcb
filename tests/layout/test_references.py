"""What the manual names exists: pages, headings, files, recipes, verbs and options."""

import re
from collections.abc import Iterator
from pathlib import Path

from docs.manual import PAGES, ROOT

from testing.checkout import project_files
from testing.command_tree import command_tree
from testing.tiers import LONG

MAKEFILES = ("Makefile", "tests/suites.mk", "tests/performance/benchmarks.mk")
RECIPES = {one for name in MAKEFILES for one in re.findall(r"(?m)^([a-z-]+):.*##", (ROOT / name).read_text())}
RECIPES |= {"bench-list", "suite-list"}
TOP_LEVEL = {path.name for path in ROOT.iterdir() if path.is_dir()} - {"build"}
"""The contents of `build` depend on which targets have run."""
FENCED = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def texts() -> list[Path]:
    """All pages of the repository, those beside the code among them."""
    return [path for path in project_files() if path.suffix == ".md"]


def anchors(path: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", FENCED.sub("", path.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_leads_to_a_file_and_a_heading() -> None:
    for path in texts():
        for target in re.findall(r"\]\(([^)\s]+)\)", FENCED.sub("", path.read_text())):
            if "://" not in target:
                name, _, anchor = target.partition("#")
                found = path.parent / name if name else path
                assert found.exists(), f"{path} names a file that does not exist: {target}"
                assert not anchor or anchor in anchors(found), f"{path} names a heading that does not exist: {target}"


def code_in(page: Path) -> str:
    """All code of a page, a command a line."""
    text = page.read_text()
    inline = re.findall(r"`([^`\n]+)`", FENCED.sub("", text))
    return "\n".join([*FENCED.findall(text), *inline]).replace("\\\n", " ")


def test_every_long_test_exists() -> None:
    for prefix in LONG:
        file, _, name = prefix.partition("::")
        assert name.partition("[")[0].rpartition("::")[2] in (ROOT / file).read_text(), prefix


def test_every_recipe_is_in_the_makefile() -> None:
    for page in PAGES:
        unknown = set(re.findall(r"^make ([a-z-]+)", code_in(page).replace(" NAME=", "-"), re.MULTILINE)) - RECIPES
        assert not unknown, f"{page.name} names recipes that do not exist: {unknown}"


def test_every_file_that_is_named_by_its_path_exists() -> None:
    for page in PAGES:
        inline = re.findall(r"`([\w.*-]+/[\w.*/-]*)`", FENCED.sub("", page.read_text()))
        missing = [name for name in inline if name.partition("/")[0] in TOP_LEVEL and not list(ROOT.glob(name))]
        assert not missing, f"{page.name} names what was moved or renamed: {', '.join(missing)}"


def commands(page: Path) -> Iterator[list[str]]:
    # For helm, magnetar is the name of a release and of a chart.
    code = re.sub(r"^helm .*", "", code_in(page), flags=re.MULTILINE)
    for command in re.findall(r"\bmagnetar ((?:--)?[a-z][^|<>&;)#\n]*)", code):
        yield command.split()


def test_every_command_has_a_verb_and_options_that_exist() -> None:
    for page in PAGES:
        for words in commands(page):
            verb = command_tree()
            left = words.copy()
            while left and hasattr(verb, "commands") and left[0] in verb.commands:
                verb = verb.commands[left.pop(0)]
            where = f"{page.name}: {' '.join(words)}"
            assert not left or left[0].startswith("--") or not hasattr(verb, "commands"), where
            known = {name for parameter in verb.params for name in (*parameter.opts, *parameter.secondary_opts)}
            assert {word.partition("=")[0] for word in left if word.startswith("--")} <= known | {"--help"}, where
