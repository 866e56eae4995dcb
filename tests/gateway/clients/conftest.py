"""These tests download their programs, so they run only when this folder is named: `make gateway-clients`."""

from pathlib import Path

import pytest

HERE = Path(__file__).parent


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    asked = any(Path(arg.partition("::")[0]).resolve().is_relative_to(HERE) for arg in config.args)
    return True if collection_path.name.startswith("test_") and not asked else None
