"""Converts the argument `throttle`, which is a rate or "auto", to the fields of a request."""

from typing import Literal

from magnetar.client.errors import InvalidArgument

Throttle = int | Literal["auto"]
AUTO: Literal["auto"] = "auto"
BOOKIE_THROTTLE_DEFAULT = 10_000_000


def rate_of(throttle: Throttle | None, default: int) -> int | None:
    """Returns the rate to send. With "auto", that is `default`."""
    if isinstance(throttle, str):
        if throttle != AUTO:
            raise InvalidArgument(f'a throttle is a number of bytes per second, or "auto" (throttle=`{throttle}`)')
        return default
    return throttle
