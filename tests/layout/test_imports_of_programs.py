"""Benchmarks, suites and programs inside strings import only what exists. Most of them do not run for each change."""

import os
import re
import subprocess
import sys
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
IMPORT = re.compile(
    r"""(?:^|["']|; |\\n) *"""
    r"""(?:from ((?:magnetar|testing)[\w.]*) import (\([^)]*\)|[\w, ]+)|import (magnetar[\w.]*\w))""",
    re.M,
)
FOR_EARLIER_RELEASES = ("compat/", "broker/test_released_versions.py")


@cache
def exists(module, name=""):
    try:
        return hasattr(import_module(module), name or "__name__") or exists(f"{module}.{name}")
    except ModuleNotFoundError as error:  # A suite may install further libraries.
        return not error.name.startswith(("magnetar", "testing"))


def missing_in(text):
    for module, names, whole in IMPORT.findall(text):
        for name in [""] if whole else re.findall(r"(?:^|[,(])\s*(\w+)", re.sub("#.*", "", names)):
            if not exists(module or whole, name):
                yield f"{module or whole} {name}".strip()


@pytest.mark.process
def test_every_import_of_the_project_resolves():
    assert [*missing_in('RUN = "from magnetar.client import connect as c, gone"')] == ["magnetar.client gone"]
    # Some modules change the process that imports them.
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": str(TESTS)}, check=True)


if __name__ == "__main__":
    import django.conf

    django.conf.settings.configure(INSTALLED_APPS=["magnetar.integrations.django"])
    django.setup()
    files = {file.relative_to(TESTS).as_posix(): file for file in TESTS.rglob("*.py") if file != Path(__file__)}
    current = (name for name in files if not name.startswith(FOR_EARLIER_RELEASES))
    sys.exit("\n".join(f"{name}: {one}" for name in current for one in missing_in(files[name].read_text())) or 0)
