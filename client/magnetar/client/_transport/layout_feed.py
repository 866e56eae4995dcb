"""Receives the layouts of all the client's topics through one stream, the *main* stream.

A broker that freezes or loses its network does not close its connections, and a consumer that only waits for messages
could not tell it from a quiet topic. The client therefore keeps a *spare* stream without topics at another broker. It
becomes the main stream when the main stream ends, or when its broker no longer lists the main stream's broker.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from magnetar.client._transport.bootstrap import ATTEMPT_S_MAX, Brokers
from magnetar.client._transport.broker_error import UNAVAILABLE, BrokerError
from magnetar.client._transport.rpc import BROKER_SERVICE, RpcStream
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.timeouts import stepped_timeout
from magnetar.v1 import broker_pb2

RETRY_S_MAX = 1.0
UNREACHED_S_MAX = 0.25
"""The longest delay after a broker was unavailable. The feed is how consumers learn that the only broker is back, and
they must all return within the second for which their messages stay reserved.
"""
STEADY_S = 1.0
"""If a stream lasted at least this long, the backoff starts over."""
SPARE_S = 1.0
"""The spare stream is opened after half or all of this time, so that it adds nothing to the rush after a failure."""
TOPICS_PER_REQUEST_MAX = 1_000

log = logging.getLogger("magnetar.client")


class _Stream:
    """A `FollowLayouts` call. `changed` is called with each response, and with None when the call has ended.

    Attributes:
        last: The brokers of the last response. None before the first response.
        is_unreached: Whether the call ended because the broker is unavailable.
    """

    def __init__(
        self,
        brokers: Brokers,
        address: str,
        changed: Callable[[_Stream, broker_pb2.FollowLayoutsResponse | None], None],
    ) -> None:
        self.address = address
        self.began = asyncio.get_running_loop().time()
        self.last: broker_pb2.FollowLayoutsResponse | None = None
        self.is_unreached = False
        self._brokers = brokers
        self._changed = changed
        self._unsent: dict[str, bool] = {}
        self._has_unsent = asyncio.Event()
        self.task = asyncio.create_task(self._run(), name=f"follow layouts {address}")
        self.task.add_done_callback(lambda _: changed(self, None))

    def follow(self, topic: str, is_wanted: bool) -> None:
        self._unsent[topic] = is_wanted
        self._has_unsent.set()

    def misses(self, address: str) -> bool:
        """Returns whether the broker has responded, and does not list this address."""
        return self.last is not None and address not in self.last.brokers

    async def _run(self) -> None:
        try:
            await self._talk(self._brokers.stream(self.address, BROKER_SERVICE + "FollowLayouts"))
        except BrokerError as refused:
            self.is_unreached = refused.reason == UNAVAILABLE
        except TimeoutError:
            pass
        except Exception:
            log.exception("following layouts failed (broker=`%s`)", self.address)

    async def _talk(self, stream: RpcStream) -> None:
        writer = asyncio.create_task(self._write(stream), name=f"follow layouts {self.address} writer")
        try:
            async with stepped_timeout(ATTEMPT_S_MAX):
                frame = await stream.read()
            while frame is not None:
                response = broker_pb2.FollowLayoutsResponse.FromString(frame)
                if response.HasField("error"):
                    return
                self.last = broker_pb2.FollowLayoutsResponse(brokers=response.brokers, address=response.address)
                self._changed(self, response)
                frame = await stream.read()
        finally:
            writer.cancel()
            await stream.close()
            await asyncio.gather(writer, return_exceptions=True)

    async def _write(self, stream: RpcStream) -> None:
        with suppress(BrokerError):  # The reader gets the cause.
            while await self._has_unsent.wait():
                request = broker_pb2.FollowLayoutsRequest()
                for topic in list(islice(self._unsent, TOPICS_PER_REQUEST_MAX)):
                    (request.add if self._unsent.pop(topic) else request.remove).append(topic)
                if not self._unsent:
                    self._has_unsent.clear()
                await stream.write(request.SerializeToString())


class LayoutFeed:
    """Keeps the main and the spare stream open while the client follows any topic.

    Args:
        pushed: Called with each layout that arrives.
    """

    def __init__(self, brokers: Brokers, pushed: Callable[[broker_pb2.Layout], None]) -> None:
        self.received_at = -math.inf
        """When the main stream or the spare stream last had a response."""
        self.connected_at = -math.inf
        """When a broker last responded after the client had no stream that worked."""
        self._listed: frozenset[str] = frozenset()
        self._responding: _Stream | None = None
        self._brokers = brokers
        self._pushed = pushed
        self._topics: dict[str, bool] = {}
        """The followed topics, and whether a broker has sent the layout and not reported the topic missing since."""
        self._main: _Stream | None = None
        self._spare: _Stream | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._timer: asyncio.TimerHandle | None = None
        """Opens the main stream if there is none, and otherwise the spare stream."""
        self._tried: set[str] = set()
        self._delays = ExponentialBackoff(random.random, max_s=RETRY_S_MAX)
        self._spare_delays = ExponentialBackoff(random.random, first_s=SPARE_S, max_s=ATTEMPT_S_MAX)

    def add(self, topic: str) -> None:
        self._topics[topic] = False
        if self._main is not None:
            self._main.follow(topic, True)
        elif self._timer is None:
            self._open()

    def remove(self, topic: str) -> None:
        self._topics.pop(topic, None)
        if not self._topics:
            self._close()
        elif self._main is not None:
            self._main.follow(topic, False)

    @property
    def has_spare(self) -> bool:
        return self._spare is not None and self._spare.last is not None

    def source(self, topic: str) -> str:
        """Returns the address of the broker that pushes the topic's layout, or "" if none does."""
        main = self._main
        return main.address if main is not None and main.last is not None and self._topics.get(topic) else ""

    async def stop(self) -> None:
        self._topics.clear()
        self._close()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _close(self) -> None:
        self._cancel_timer()
        self._tried.clear()
        self._delays.reset()
        self._spare_delays.reset()
        for stream in filter(None, (self._main, self._spare)):
            stream.task.cancel()
        self._main = self._spare = self._responding = None

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _open_after(self, delay_s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._open)

    def _open(self) -> None:
        self._timer = None
        if self._main is None:
            known = self._brokers.known()
            if self._tried.issuperset(known):
                self._tried.clear()
            self._become_main(self._start(next(address for address in known if address not in self._tried)))
        elif others := self._other_brokers():
            self._spare = self._start(random.choice(others))

    def _start(self, address: str) -> _Stream:
        stream = _Stream(self._brokers, address, self._changed)
        self._tasks[stream.task] = None
        stream.task.add_done_callback(self._tasks.pop)
        return stream

    def _become_main(self, stream: _Stream) -> None:
        self._main, self._spare = stream, None
        self._tried.add(stream.address)
        self._spare_delays.reset()
        for topic in self._topics:
            stream.follow(topic, True)

    def _other_brokers(self) -> list[str]:
        """Returns the candidates for the spare stream. If the main stream's broker is not listed, none can miss it."""
        last = None if self._main is None else self._main.last
        if last is None or last.address not in last.brokers:
            return []
        return [address for address in last.brokers if address != last.address]

    def _changed(self, stream: _Stream, response: broker_pb2.FollowLayoutsResponse | None) -> None:
        main, spare = self._main, self._spare
        if main is None or stream not in (main, spare):
            return
        if response is None and stream.task.cancelled():  # The program has cancelled all tasks.
            self._close()
            return
        if response is not None:
            self.received_at = asyncio.get_running_loop().time()
        if stream is main and response is not None:
            self._receive(main, response)
            if self._main is not main:  # A listener has removed the last topic.
                return
        if spare is not None and (spare.task.done() or main.misses(spare.address)):
            spare.task.cancel()
            spare = self._spare = None
        if main.task.done() or (spare is not None and main.last is not None and spare.misses(main.last.address)):
            self._replace(main, spare)
        if self._spare is None and self._timer is None and self._other_brokers():
            self._open_after(self._spare_delays.next_s())

    def _receive(self, main: _Stream, response: broker_pb2.FollowLayoutsResponse) -> None:
        self._tried = {main.address}
        self._brokers.learn(response.brokers)
        if main is not self._responding:
            self._responding, self.connected_at = main, self.received_at
            self._listed = frozenset()  # Any broker may have restarted while no stream worked.
        listed, before = frozenset(response.brokers), self._listed
        self._listed = listed
        self._brokers.registered(listed - before)
        for topic in filter(self._topics.__contains__, response.missing):
            self._topics[topic] = False
        for layout in response.layouts:
            if layout.topic in self._topics:
                self._topics[layout.topic] = True
                self._pushed(layout)

    def _replace(self, main: _Stream, spare: _Stream | None) -> None:
        main.task.cancel()
        self._main = None
        self._cancel_timer()
        if asyncio.get_running_loop().time() - main.began >= STEADY_S:
            self._delays.reset()
        if spare is not None:
            self._responding = spare if spare.last is not None else None
            self._become_main(spare)
        else:
            delay_s = self._delays.next_s(at_once=True)
            self._open_after(min(delay_s, UNREACHED_S_MAX) if main.is_unreached else delay_s)
