"""A broker imports the client library in one thread at a time, because concurrent imports of it fail."""

import pytest

from magnetar.roles import late_imports


async def test_scheduling_and_replication_import_the_client_under_one_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    def import_module(name: str) -> None:
        raise ImportError(f"locked={late_imports._IMPORTING.locked()}")

    monkeypatch.setattr(late_imports, "import_module", import_module)
    with pytest.raises(ImportError, match="locked=True"):
        await late_imports.open_peer_transport("west.toml")
    with pytest.raises(ImportError, match="locked=True"):
        await late_imports.LateScheduleTarget(None).publish("orders", "schedule", [])
    assert not late_imports._IMPORTING.locked()


def test_the_package_is_imported_before_any_of_its_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python locks a module before its package, whereas the console's thread locks the package first."""
    names: list[str] = []
    monkeypatch.setattr(late_imports, "import_module", names.append)
    late_imports._import_alone("magnetar.roles.peer_transport")
    assert names == ["magnetar.client", "magnetar.roles.peer_transport"]
