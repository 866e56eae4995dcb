"""Lets Celery and kombu use Magnetar as their broker, through the HTTP gateway.

Importing this package registers the URL schemes `magnetar://` and, for TLS, `magnetars://`::

    import magnetar.integrations.celery
    from celery import Celery

    app = Celery("shop", broker="magnetar://localhost:7630/public/default")

Nothing in this package may import gRPC, and thus `magnetar.client`. Celery forks its pool processes from the process
that consumes, and gRPC does not survive that. Read `_channel.py` first.
"""

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError("the transport for Celery needs Celery: install magnetar[celery]") from error

from magnetar.integrations.celery._batch import Batch, batch
from magnetar.integrations.celery._errors import GatewayUnavailable, Refused
from magnetar.integrations.celery._settings import SCHEMES

__all__ = ["Batch", "GatewayUnavailable", "Refused", "batch"]

TRANSPORT_ALIASES.update(dict.fromkeys(SCHEMES, "magnetar.integrations.celery._transport:Transport"))
