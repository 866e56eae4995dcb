"""Parsers for size, rate and period options, such as 1.5 GiB, 50MB/s and 36h. They raise typer.BadParameter."""

from collections.abc import Callable
from functools import wraps

import typer

from magnetar.text import policies, quantities, throttles
from magnetar.text.quantities import BYTES_MAX as BYTES_MAX
from magnetar.text.quantities import human_period as human_period
from magnetar.text.quantities import human_rate as human_rate
from magnetar.text.quantities import human_size as human_size


def _of_option[ValueT](parse: Callable[[str], ValueT]) -> Callable[[str], ValueT]:
    @wraps(parse)
    def parse_option(text: str) -> ValueT:
        try:
            return parse(text)
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None

    return parse_option


def policy_parser(name: str) -> Callable[[str], object]:
    """Returns the parser for the option of a policy setting."""
    return _of_option(lambda text: policies.parse_value(name, text))


parse_rate = _of_option(quantities.parse_rate)
parse_throttle = _of_option(throttles.parse_throttle)
parse_traffic = _of_option(quantities.parse_traffic)
parse_byte_limit = _of_option(quantities.parse_byte_limit)
parse_message_limit = _of_option(quantities.parse_message_limit)
parse_size = _of_option(quantities.parse_size)
parse_period = _of_option(quantities.parse_period)
