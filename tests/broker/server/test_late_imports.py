"""A broker imports the client library in one thread at a time, because concurrent imports of it fail."""

from __future__ import annotations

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
