"""What a stream consumer tells the brokers so that they can decide when its shards move."""

import math
from datetime import timedelta
from typing import NamedTuple

from magnetar.client._core.real_time import real_wall_clock_us
from magnetar.client.errors import InvalidArgument

RELEASE_TIMEOUT_S_MAX = 86_400


class StreamMember(NamedTuple):
    """The values that a stream consumer sends whenever it opens a shard. The request's fields have the same names."""

    started_us: int
    release_timeout_ms: int = 0


def stream_member(release_timeout: float | timedelta | None) -> StreamMember:
    """Describes a consumer that starts now. Raises InvalidArgument if the timeout is out of range."""
    started_us = real_wall_clock_us()
    if release_timeout is None:
        return StreamMember(started_us)
    seconds = release_timeout.total_seconds() if isinstance(release_timeout, timedelta) else release_timeout
    if not isinstance(seconds, int | float) or not 0 < seconds <= RELEASE_TIMEOUT_S_MAX:
        raise InvalidArgument(
            f"release_timeout must be more than 0 and at most {RELEASE_TIMEOUT_S_MAX} seconds "
            f"(release_timeout=`{release_timeout}`)"
        )
    return StreamMember(started_us, math.ceil(seconds * 1000))
