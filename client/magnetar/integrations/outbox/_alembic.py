"""Makes Alembic's generated migrations create the outbox's trigger. Importing this module needs that package."""

from typing import Any

from alembic.autogenerate import comparators
from alembic.operations.ops import ExecuteSQLOp, UpgradeOps

from magnetar.integrations.outbox._rows import TABLE
from magnetar.integrations.outbox._trigger import CREATE_TRIGGER, DROP_TRIGGER, HAS_TRIGGER


class _CreateTrigger(ExecuteSQLOp):
    def reverse(self) -> ExecuteSQLOp:
        return ExecuteSQLOp(DROP_TRIGGER)


def _compare(context: Any, operations: UpgradeOps, _schemas: object) -> None:
    is_declared = context.dialect.name == "postgresql" and TABLE in context.table_key_to_table
    if not is_declared or not context.run_object_filters(
        context.table_key_to_table[TABLE], TABLE, "table", False, None
    ):
        return
    if context.connection.exec_driver_sql(HAS_TRIGGER).first() is None:
        operations.ops.append(_CreateTrigger(CREATE_TRIGGER))


try:
    from alembic.util import DispatchPriority
except ImportError:  # Before version 1.18, comparators run in the order of their registration.
    comparators.dispatch_for("schema")(_compare)
else:
    comparators.dispatch_for("schema", priority=DispatchPriority.LAST)(_compare)  # The table is created first.
