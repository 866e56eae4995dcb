"""Channels that replace their connection: when it leads to the wrong server, or when a certificate is renewed."""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from magnetar.rpc.channel import CHANNEL_OPTIONS, Channel, ChannelTls, Options, open_channel
from magnetar.runtime.tasks import TaskSet


class ReplaceableChannel:
    """Acts as a gRPC channel, and can move its further calls to a new channel, which resolves the address again.

    The old channel is closed only when its last call finishes, because streams between servers stay open for as long
    as both servers run.
    """

    def __init__(self, address: str, connect: Callable[[str], Channel]) -> None:
        self._address = address
        self._connect = connect
        self._channel = connect(address)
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

    def replace(self) -> None:
        old, self._channel = self._channel, self._connect(self._address)
        self._close_unused(old)

    def _begin(self, kind: str, method: str, *arguments: Any, **options: Any) -> Any:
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


class RenewedChannel(ReplaceableChannel):
    """Picks up renewed certificates at the next call, which a gRPC channel cannot do.

    Args:
        tls: Returns the current credentials, or None for an unencrypted connection. It must return the same object
            until the credentials change.
    """

    def __init__(self, address: str, tls: Callable[[], ChannelTls | None], options: Options = CHANNEL_OPTIONS) -> None:
        self._tls = tls
        self._used = tls()
        super().__init__(address, lambda address: open_channel(address, options, self._used))

    def _begin(self, kind: str, method: str, *arguments: Any, **options: Any) -> Any:
        if (tls := self._tls()) is not self._used:
            self._used = tls
            self.replace()
        return super()._begin(kind, method, *arguments, **options)
