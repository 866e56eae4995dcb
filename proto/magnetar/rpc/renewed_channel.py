"""An encrypted channel that keeps working when its certificate is renewed."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from magnetar.rpc.channel import CHANNEL_OPTIONS, Channel, ChannelTls, Options, open_channel
from magnetar.runtime.tasks import TaskSet


class RenewedChannel:
    """Acts as a gRPC channel, but picks up renewed certificates, which a gRPC channel cannot do.

    After a renewal, the next call opens a new channel. The old channel is closed only when its last call finishes,
    because streams between servers stay open for as long as both servers run.

    Args:
        tls: Returns the current credentials, or None for an unencrypted connection. It must return the same object
            until the credentials change.
    """

    def __init__(self, address: str, tls: Callable[[], ChannelTls | None], options: Options = CHANNEL_OPTIONS) -> None:
        self._address = address
        self._tls = tls
        self._options = options
        self._used = tls()
        self._channel: Channel = open_channel(address, options, self._used)
        self._calls: Counter[Channel] = Counter()
        """The number of calls in progress on each channel."""
        self._closing = TaskSet()

    def unary_unary(self, method: str) -> Any:
        return partial(self._begin, "unary_unary", method)

    def unary_stream(self, method: str) -> Any:
        return partial(self._begin, "unary_stream", method)

    def stream_stream(self, method: str) -> Any:
        return partial(self._begin, "stream_stream", method)

    async def channel_ready(self) -> None:
        await self._channel.channel_ready()

    async def close(self, grace: float | None = None) -> None:
        """Closes all channels, cancelling the calls that are still running after `grace` seconds."""
        await asyncio.gather(*self._closing, *(channel.close(grace) for channel in {self._channel, *self._calls}))

    def _begin(self, kind: str, method: str, *arguments: Any, **options: Any) -> Any:
        tls = self._tls()
        if tls is not self._used:
            old, self._used = self._channel, tls
            self._channel = open_channel(self._address, self._options, tls)
            self._close_unused(old)
        channel = self._channel
        call = getattr(channel, kind)(method)(*arguments, **options)
        self._calls[channel] += 1
        call.add_done_callback(lambda _: self._ended(channel))
        return call

    def _ended(self, channel: Channel) -> None:
        self._calls[channel] -= 1
        self._close_unused(channel)

    def _close_unused(self, channel: Channel) -> None:
        if self._calls[channel] == 0:
            del self._calls[channel]
            if channel is not self._channel:
                self._closing.spawn(channel.close(), name=f"close the old connection to {self._address}")
