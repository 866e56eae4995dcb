"""Shortens a timeout for only the part of a test in which the timeout is meant to expire."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from magnetar.client import Client


@contextmanager
def outages_reported_after(timeout_s: float, client: Client) -> Iterator[None]:
    """For consumers that are open. They open and close with the client's own timeout, which a busy machine needs."""
    consuming = client._entered().consuming
    before_s = consuming.timeout_s
    object.__setattr__(consuming, "timeout_s", timeout_s)
    try:
        yield
    finally:
        object.__setattr__(consuming, "timeout_s", before_s)
