"""Shortens a timeout for only the part of a test in which the timeout is meant to expire."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from magnetar.client import Client
from magnetar.client._producer.shard_producer import ShardProducer


@contextmanager
def quotas_reported_early() -> Iterator[None]:
    """Lets a producer's timeout expire once a broker has refused its messages because of a quota."""
    check_progress = ShardProducer._check_progress

    def check(producer: ShardProducer) -> None:
        if producer.quota is not None:
            producer._progress_at -= producer._cluster.timeout_s
        check_progress(producer)

    with patch.object(ShardProducer, "_check_progress", check):
        yield


@contextmanager
def outages_reported_after(timeout_s: float, client: Client) -> Iterator[None]:
    """For consumers that are open. They open and close with the client's own timeout, which a busy machine needs."""
    consuming = client._entered().consuming
    before_s = consuming.timeout_s
    # Each consumer has its own copy of the client's context, and all copies refer to the same streams.
    copies = [one for one in gc.get_referrers(consuming.streams) if isinstance(one, type(consuming))]
    contexts = [one for one in copies if one.timeout_s == before_s]
    for context in contexts:
        object.__setattr__(context, "timeout_s", timeout_s)
    try:
        yield
    finally:
        for context in contexts:
            object.__setattr__(context, "timeout_s", before_s)
