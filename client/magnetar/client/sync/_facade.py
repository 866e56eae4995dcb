"""The base classes of blocking objects, which wrap objects that live in the client's event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import (
    Callable,
    Coroutine,
)
from contextlib import suppress
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, NoReturn, ParamSpec, Self, TypeVar

from magnetar.client._core.portal import Portal, Watched
from magnetar.client._producer.receipts import Acknowledgement, Receipt
from magnetar.client.errors import (
    InvalidArgument,
    MagnetarError,
)

if TYPE_CHECKING:
    from magnetar.client._admin.periodic import Periodic
    from magnetar.client.consumer import Receiver
    from magnetar.client.producer import Producer
    from magnetar.client.table import TableView


InnerT = TypeVar("InnerT")
P = ParamSpec("P")
R = TypeVar("R")


class OnlyBlocking:
    """Raises a helpful error if a blocking object is used with `async with` or `async for`."""

    async def __aenter__(self) -> NoReturn:
        raise InvalidArgument("write `with` instead of `async with`, or connect with magnetar.client for asyncio")

    async def __aexit__(self, *_: object) -> None:
        """Exists only because Python does not call `__aenter__` unless this method is defined."""

    def __aiter__(self) -> NoReturn:
        raise InvalidArgument("write `for` instead of `async for`, or connect with magnetar.client for asyncio")


class Facade(Generic[InnerT]):
    """A blocking wrapper around an object that lives in the client's background event loop."""

    def __init__(self, portal: Callable[[], Portal], inner: InnerT) -> None:
        self._portal = portal
        self._inner = inner

    def _raise_unseen(self) -> None:
        """Raises the unreported failure of an earlier call, if any."""


def blocking(
    method: Callable[Concatenate[InnerT, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Facade[InnerT], P], R]:
    """Wraps an async method in a blocking method with the same name and arguments."""

    @wraps(method)
    def call(self: Facade[InnerT], /, *args: P.args, **kwargs: P.kwargs) -> R:
        self._raise_unseen()
        # The method is looked up on the object, because the object's class may override it.
        own: Callable[P, Coroutine[Any, Any, R]] = getattr(self._inner, method.__name__)
        return self._portal().run(own(*args, **kwargs))

    return call


ScopedT = TypeVar("ScopedT", bound="Producer | Periodic | Receiver | TableView[Any]")


class Scoped(Facade[ScopedT], OnlyBlocking):
    """A facade that is a context manager, and that raises the failures of futures that the application ignored."""

    def __init__(self, portal: Callable[[], Portal], inner: ScopedT) -> None:
        super().__init__(portal, inner)
        self._failed = deque[Watched[Any]]()
        """Futures that the application had not checked when they failed."""

    def __enter__(self) -> Self:
        self._run(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._portal()
        if not portal.inherited:
            if not portal.stopped:  # A client that has stopped has already closed this object.
                self._closing()
                self._run(self._inner.__aexit__(kind, error, traceback))
            if kind is None:
                self._raise_unseen()

    def close(self) -> None:
        """Closes this object, in the same way as leaving the `with` block."""
        if not self._portal().stopped:
            self._closing()
            self._run(self._inner.close())
        self._raise_unseen()

    def _run(self, work: Coroutine[Any, Any, R]) -> R:
        return self._portal().run(work)

    def _closing(self) -> None:
        """A hook that runs just before the object is closed."""

    @property
    def topic(self) -> str:
        """The full topic name, `tenant/namespace/topic`."""
        return self._inner.topic

    def _raise_unseen(self) -> None:
        """Raises the failure of a future that the application ignored. The failure is raised only once."""
        if not self._failed:
            return
        unseen: Watched[Any] | None = None
        with suppress(IndexError):  # Pop until the queue is empty, because other threads may pop too.
            while True:
                future = self._failed.popleft()
                unseen = unseen or (None if future.seen else future)
        if unseen is not None:
            unseen.result()

    def _post(self, start: Callable[[], Receipt | Acknowledgement], *, waits: bool = False) -> Watched[Any]:
        """Starts a request in the event loop, and returns a future for its result.

        Args:
            waits: If true, waits until the request has started and raises immediately if it cannot start. If false, the
                next call raises that error.
        """
        future: Watched[Any] = Watched()

        def finish(done: Receipt | Acknowledgement) -> None:
            try:
                result = done.result()
            except MagnetarError as error:
                self._fail(future, error)
            else:
                if future.set_running_or_notify_cancel():
                    future.set_result(result)

        def begin() -> None:
            try:
                started = start()
            except MagnetarError as error:
                self._fail(future, error)
            else:
                if isinstance(started, Acknowledgement):
                    future.when_awaited(started._observe(finish))
                else:
                    started.add_done_callback(finish)

        async def begin_now() -> None:
            start().add_done_callback(finish)

        self._raise_unseen()
        portal = self._portal()
        portal.check()
        if waits and portal.is_calling:
            start().add_done_callback(finish)
        elif waits:
            portal.run(begin_now())
        elif not portal.post(begin):
            portal.check()  # Raises because the client was closed in the meantime.
        return future

    def _fail(self, future: Watched[Any], error: MagnetarError) -> None:
        if future.set_running_or_notify_cancel():
            future.set_exception(error)
            if not future.seen:
                self._failed.append(future)
