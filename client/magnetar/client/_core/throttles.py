"""Converts the argument `throttle`, which is a rate or "auto", to the fields of a request."""

from typing import Literal

from magnetar.client.errors import InvalidArgument, MagnetarError

Throttle = int | Literal["auto"]
AUTO: Literal["auto"] = "auto"
BOOKIE_THROTTLE_DEFAULT = 10_000_000


def rate_of(throttle: Throttle | None, default: int) -> int | None:
    """Returns the rate to send. With "auto", that is `default`, to which older servers keep."""
    if isinstance(throttle, str):
        if throttle != AUTO:
            raise InvalidArgument(f'a throttle is a number of bytes per second, or "auto" (throttle=`{throttle}`)')
        return default
    return throttle


def check_lifted(throttle: Throttle | None, is_adaptive: bool) -> None:
    if throttle == AUTO and not is_adaptive:
        raise MagnetarError(
            "the broker is too old to support the throttle auto, and uses its default rate: upgrade all brokers first"
        )
