"""Forecasts when the metadata store will be full, from samples of its size that all brokers share.

The samples are a record in the store, so the forecast outlives every broker. The record is text, with the time in
seconds and the bytes in use on each line.

Pure: this module does no I/O.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from magnetar.node.wording import number_of
from magnetar.runtime.trend import gone_in_s

DAY_S = 24 * 3600
STEP_S = 6 * 3600
WINDOWS = (6, 14, 28, 56)
"""The numbers of recent samples that each give a forecast. The short ones notice growth that has begun recently."""
FULL_SOON_S = 30 * DAY_S
USED_SHARE_MAX = 0.8

Samples = Sequence[tuple[int, int]]
_LINE = re.compile(rb"^(\d{1,18}) (\d{1,18})$", re.MULTILINE)


class Space(NamedTuple):
    """The state of the store. `is_assumed` means that neither the store nor a setting has given the quota."""

    used_bytes: int
    quota_bytes: int
    is_assumed: bool = False
    full_in_s: float | None = None


def encode_samples(samples: Samples) -> bytes:
    return b"".join(b"%d %d\n" % sample for sample in samples)


def decode_samples(data: bytes, now_s: int) -> Samples:
    """Skips damaged lines, and samples from the future, which would keep new samples from being added."""
    found = {int(time): int(size) for time, size in _LINE.findall(data)}
    return sorted(sample for sample in found.items() if sample[0] < now_s + STEP_S)


def with_sample(samples: Samples, now_s: int, used_bytes: int) -> Samples | None:
    """Returns the samples to store, or None if no new sample is due."""
    if samples and now_s < samples[-1][0] + STEP_S:
        return None
    return [*samples, (now_s, used_bytes)][-max(WINDOWS) :]


def full_in_s(samples: Samples, used_bytes: int, quota_bytes: int) -> float | None:
    """Returns the earliest forecast, or None if the store is not expected to fill."""
    free = [(float(time_s), quota_bytes - size) for time_s, size in samples]
    forecasts = (gone_in_s(free[-count:], quota_bytes - used_bytes) for count in WINDOWS)
    return min((left_s for left_s in forecasts if left_s is not None), default=None)


def notices(space: Space) -> list[str]:
    """Returns at most one notice."""
    share = space.used_bytes / space.quota_bytes
    if space.full_in_s is not None and space.full_in_s < FULL_SOON_S:
        state = f"will be full in about {number_of(max(1, round(space.full_in_s / DAY_S)), 'day')} at this rate"
    elif share >= USED_SHARE_MAX:
        state = f"is {share:.0%} full"
    else:
        return []
    assumed = "; if its quota is not etcd's default, set metadata_quota_bytes on the brokers" * space.is_assumed
    return [
        f"the metadata store {state}: give it a larger quota or disk, check that etcd compacts its history, or delete "
        f"topics{assumed} (used_bytes=`{space.used_bytes}` quota_bytes=`{space.quota_bytes}`)"
    ]
