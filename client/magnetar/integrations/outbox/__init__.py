"""A transactional outbox: a message is published if and only if a transaction of PostgreSQL or SQLite commits.

    from magnetar.integrations.outbox import Outbox, Relay

    orders = Outbox("orders", schema=Order)
    orders.send(connection, order, key="ann")  # Inserts a row in the caller's transaction.

    Relay("postgresql://shop@db/shop").run()  # In another process: publishes and deletes the committed rows.

Read `_relay.py` first.
"""

from magnetar.integrations.outbox._checking import SchemaCheck, check_schemas
from magnetar.integrations.outbox._database import DatabaseFailed
from magnetar.integrations.outbox._relay import Relay
from magnetar.integrations.outbox._repair import OutboxRepair, repair
from magnetar.integrations.outbox._sending import Outbox
from magnetar.integrations.outbox._table import FailedRow, OutboxStatus, create_table, outbox_table, status, table_sql

__all__ = [
    "DatabaseFailed",
    "FailedRow",
    "Outbox",
    "OutboxRepair",
    "OutboxStatus",
    "Relay",
    "SchemaCheck",
    "check_schemas",
    "create_table",
    "outbox_table",
    "repair",
    "status",
    "table_sql",
]
