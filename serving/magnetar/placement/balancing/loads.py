"""Moving averages of the traffic of this broker's shards, used for balancing and autoscaling.

Recent traffic weighs more than old traffic. An average covers only the time for which this broker has served the shard,
so a shard that has just arrived counts with its full load, not as if it had been idle before.

A broker can measure only the CPU time of its whole process. Each sample divides that time among the shards, in
proportion to what their traffic usually costs. The measurement corrects the usual costs for the protocol, for TLS, for
the processor, and for the larger groups in which a busy broker works. Because the time is divided before it is
averaged, a shard that moves away takes its part with it.

Pure: this module does no I/O.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import lt, sub

HALF_LIFE_S = 60.0
"""Half-life of the averages.

It is long enough that a burst moves no shard, and short enough that a sustained load shows within a few minutes.
"""

SAMPLE_S_MIN = 0.5
"""Minimum interval between samples. Requests within this interval get the previous sample."""

RECENT_S = 10.0
"""The minimum period over which `RecentLoads` computes rates. The actual period is up to about twice as long."""

QUIET_BYTES_PER_S = 1.0
"""A shard with less traffic than this is not reported."""

BATCH_S, DELIVERY_S = 450e-6, 100e-6
PUBLISHED_MESSAGE_S, DELIVERED_MESSAGE_S = 0.3e-6, 1e-6
PUBLISHED_BYTE_S, DELIVERED_BYTE_S = 4e-9, 1e-9
"""The usual CPU time for each unit of traffic, measured in a broker at a tenth of a core that writes three copies."""

CORRECTION_MIN, CORRECTION_MAX = 1 / 8, 4.0
"""Limits on the ratio of measured to usual CPU time, so that little traffic is not charged for other work."""


@dataclass(frozen=True, slots=True)
class ShardLoad:
    """The publish and delivery rates of a shard.

    Attributes:
        cores: The shard's part of its broker's CPU time, or 0.0 if that was not measured.
        topic: Empty if unknown.
    """

    shard_id: int
    bytes_per_s: float
    messages_per_s: float
    batches_per_s: float = 0.0
    delivered_bytes_per_s: float = 0.0
    delivered_messages_per_s: float = 0.0
    deliveries_per_s: float = 0.0
    cores: float = field(default=0.0, kw_only=True)
    topic: str = field(default="", kw_only=True)

    @property
    def usual_cores(self) -> float:
        """The CPU time per second that this traffic usually costs."""
        return (
            self.batches_per_s * BATCH_S
            + self.messages_per_s * PUBLISHED_MESSAGE_S
            + self.bytes_per_s * PUBLISHED_BYTE_S
            + self.deliveries_per_s * DELIVERY_S
            + self.delivered_messages_per_s * DELIVERED_MESSAGE_S
            + self.delivered_bytes_per_s * DELIVERED_BYTE_S
        )


@dataclass(slots=True)
class _Meter:
    """The averages of one shard. `seen` is the sum of the weights in the averages, and approaches 1 over time."""

    totals: tuple[int, ...]
    rates: list[float]
    seen: float = 0.0
    cores: float = 0.0


class Loads:
    """Computes moving averages from counters that start at 0.

    A shard starts again from 0 if it is missing from a sample or its counters have decreased.
    """

    def __init__(self) -> None:
        self._meters: dict[int, _Meter] = {}
        self._sampled_s: float | None = None
        self._cpu_s: float | None = None

    def sample(self, now_s: float, shards: Iterable[tuple[int, ...]], cpu_s: float | None = None) -> None:
        """Adds a sample.

        Args:
            shards: Each tuple has a shard's id, followed by its totals since it was opened, in the order of the rates
                in ShardLoad. Trailing totals may be omitted.
            cpu_s: The CPU time that the broker has used since it started, if that is known.
        """
        elapsed_s = 0.0 if self._sampled_s is None else now_s - self._sampled_s
        if 0.0 < elapsed_s < SAMPLE_S_MIN:
            return
        self._sampled_s = now_s
        former, self._meters = self._meters, {}
        fresh = 1.0 - math.exp2(-elapsed_s / HALF_LIFE_S)
        usual: dict[int, float] = {}
        for shard_id, *counted in shards:
            totals = tuple(counted)
            meter = former.get(shard_id)
            # The shard is new, or was reopened and its counters restarted.
            if meter is None or any(map(lt, totals, meter.totals)):
                meter = _Meter((0,) * len(totals), [0.0] * len(totals))
            self._meters[shard_id] = meter
            if elapsed_s > 0.0:
                latest = [gain / elapsed_s for gain in map(sub, totals, meter.totals)]
                usual[shard_id] = ShardLoad(shard_id, *latest).usual_cores
                meter.rates = [old + fresh * (new - old) for old, new in zip(meter.rates, latest, strict=True)]
                meter.seen += fresh * (1.0 - meter.seen)
            meter.totals = totals
        if cpu_s is not None and self._cpu_s is not None and elapsed_s > 0.0:
            self._divide((cpu_s - self._cpu_s) / elapsed_s, usual, fresh)
        self._cpu_s = cpu_s

    def _divide(self, cores: float, usual: Mapping[int, float], fresh: float) -> None:
        """Adds each shard's part of the CPU time since the previous sample to its average."""
        correction = min(max(cores / (sum(usual.values()) or 1.0), CORRECTION_MIN), CORRECTION_MAX)
        for shard_id, usual_cores in usual.items():
            meter = self._meters[shard_id]
            meter.cores += fresh * (usual_cores * correction - meter.cores)

    def resume(self, shard: tuple[int, ...]) -> None:
        """Continues from these totals with a shard that was left out of the samples because it had no traffic."""
        shard_id, *totals = shard
        self._meters.setdefault(shard_id, _Meter(tuple(totals), [0.0] * len(totals), seen=1.0))

    def report(self) -> list[ShardLoad]:
        """Returns the loads of the shards that have at least QUIET_BYTES_PER_S of traffic."""
        loads = (
            ShardLoad(shard_id, *(rate / meter.seen for rate in meter.rates), cores=meter.cores / meter.seen)
            for shard_id, meter in self._meters.items()
            if meter.seen > 0.0 and any(meter.rates)
        )
        return [load for load in loads if max(load.bytes_per_s, load.delivered_bytes_per_s) >= QUIET_BYTES_PER_S]


class RecentLoads:
    """Computes rates over the last few seconds for charts, where a moving average would show a burst for minutes."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, list[tuple[int, ...]]]] = deque()
        self._latest: tuple[float, list[tuple[int, ...]]] = (0.0, [])

    def sample(self, now_s: float, shards: list[tuple[int, ...]]) -> None:
        """Adds a sample in the form that `Loads.sample` takes. At most three earlier samples are kept."""
        self._latest = (now_s, shards)
        if not self._samples or now_s >= self._samples[-1][0] + RECENT_S / 2:
            self._samples.append((now_s, list(shards)))
        while len(self._samples) > 1 and self._samples[1][0] <= now_s - RECENT_S:
            self._samples.popleft()

    def resume(self, shard: tuple[int, ...]) -> None:
        """Like `Loads.resume`."""
        for _, shards in self._samples:
            shards.insert(0, shard)  # If the sample has the shard after all, that later entry counts.

    def report(self) -> list[ShardLoad]:
        """Returns the loads of the shards that had traffic between the oldest and the latest sample."""
        now_s, shards = self._latest
        if not self._samples or now_s < self._samples[0][0] + SAMPLE_S_MIN:
            return []
        elapsed_s = now_s - self._samples[0][0]
        before = {shard_id: totals for shard_id, *totals in self._samples[0][1]}
        loads = []
        for shard_id, *totals in shards:
            old = before.get(shard_id)
            if old is None or any(map(lt, totals, old)):  # The shard is new, or its counters restarted.
                old = [0] * len(totals)
            if totals != old:
                loads.append(ShardLoad(shard_id, *(gain / elapsed_s for gain in map(sub, totals, old))))
        return loads
