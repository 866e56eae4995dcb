"""The engines are fetched first, so these tests run when this folder is asked for: `make lake-engines`."""

from pathlib import Path

import pytest

HERE = Path(__file__).parent
FETCHED_TIMEOUT_S = 900
"""The first run fetches the engines."""


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    asked = any(Path(arg.partition("::")[0]).resolve().is_relative_to(HERE) for arg in config.args)
    return None if asked else True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(HERE):
            item.add_marker(pytest.mark.timeout(FETCHED_TIMEOUT_S))
