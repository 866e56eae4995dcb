"""The Django application. Add "magnetar.integrations.django" to INSTALLED_APPS.

    from magnetar.integrations.django import Outbox, client, worker

    orders = Outbox("orders", schema=Order)  # `orders.send(order)` is part of the current transaction.
    billing = client.queue_consumer("orders", subscription="billing", schema=Order)

    @worker(billing)  # In an application's `workers.py`. `manage.py magnetar_worker` runs it.
    def bill(message): ...

`client` is the process's `magnetar.client.app.SharedClient`, and connects with the setting MAGNETAR.
"""

try:
    import django  # noqa: F401
except ImportError as error:
    raise ImportError("this integration needs the package django: install magnetar[django]") from error

from magnetar.integrations.django._connections import database_connections
from magnetar.integrations.django._outbox import Outbox
from magnetar.integrations.django._settings import client
from magnetar.integrations.django._workers import worker

__all__ = ["Outbox", "client", "database_connections", "worker"]
