"""The transport notices if kombu has changed the private parts that it relies on."""

import kombu

from magnetar.integrations.celery._calls import changed_internals


def test_a_renamed_publish_of_kombu_is_reported(monkeypatch):
    def send(self, body, properties, timeout, confirm_timeout, retry):
        pass

    assert changed_internals.__wrapped__() == []
    monkeypatch.setattr(kombu.Producer, "publish", send)
    [warning] = changed_internals.__wrapped__()
    assert f"kombu {kombu.__version__} " in warning
