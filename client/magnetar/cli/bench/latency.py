"""`magnetar bench latency`: measures the time to store single messages, sent sequentially or at a fixed rate."""

from dataclasses import dataclass

from magnetar.cli.bench.load import Load
from magnetar.cli.bench.publish import Mode, Publish
from magnetar.cli.bench.schedule import in_flight_at_a_rate
from magnetar.cli.bench.subcommand import RateOption, SizeOption, subcommand


@dataclass(frozen=True, slots=True)
class Latency(Publish):
    """A load that publishes each message individually."""

    subcommand = "latency"


@subcommand
def latency(size: SizeOption = 1024, rate: RateOption = 0.0) -> Load:
    """Measures the latency of publishing single messages, sequentially or at a fixed rate."""
    return Latency(size=size, mode=Mode.single, in_flight=in_flight_at_a_rate(size) if rate else 1, rate=rate)
