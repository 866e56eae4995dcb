"""The blocking form of a periodic message."""

from datetime import datetime

from magnetar.client._admin import periodic as aio_periodic
from magnetar.client.sync._facade import Scoped


class Periodic(Scoped[aio_periodic.Periodic]):
    """Publishes a message periodically, in the client's thread, while it is open. See `magnetar.client.Periodic`."""

    @property
    def name(self) -> str:
        """The name that all instances of this periodic message share."""
        return self._inner.name

    @property
    def next_time(self) -> datetime | None:
        """The next time that matches the cron expression, in UTC. None if the expression never matches again."""
        return self._inner.next_time
