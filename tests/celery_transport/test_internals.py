"""The integrations notice if a library has changed the private parts that they rely on."""

import kombu
from sqlalchemy.orm import UOWTransaction

from magnetar.integrations.celery._calls import changed_internals
from magnetar.integrations.outbox._row_locks import check_internals


def test_a_renamed_publish_of_kombu_is_reported(monkeypatch):
    def send(self, body, properties, timeout, confirm_timeout, retry):
        pass

    assert changed_internals.__wrapped__() == []
    monkeypatch.setattr(kombu.Producer, "publish", send)
    [warning] = changed_internals.__wrapped__()
    assert f"kombu {kombu.__version__} " in warning


def test_a_changed_flush_of_sqlalchemy_is_reported(monkeypatch, caplog):
    check_internals()
    assert not caplog.text
    monkeypatch.delattr(UOWTransaction, "_generate_actions")
    check_internals()
    assert "missing=`_generate_actions`" in caplog.text
