"""The base classes of blocking objects, which wrap objects that live in the client's event loop."""

from collections.abc import (
    Callable,
    Coroutine,
)
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, Self, TypeVar

from magnetar.client._core.portal import Portal
from magnetar.client.errors import (
    InvalidArgument,
)
from magnetar.client.sync._futures import Outcomes

if TYPE_CHECKING:
    from magnetar.client._admin.periodic import Periodic
    from magnetar.client.consumer import Receiver
    from magnetar.client.producer import Producer
    from magnetar.client.table import TableView


R = TypeVar("R")


class OnlyBlocking:
    """Raises a helpful error if a blocking object is used with `async with` or `async for`."""

    async def __aenter__(self) -> NoReturn:
        raise InvalidArgument("write `with` instead of `async with`, or connect with magnetar.client for asyncio")

    async def __aexit__(self, *_: object) -> None:
        """Exists only because Python does not call `__aenter__` unless this method is defined."""

    def __aiter__(self) -> NoReturn:
        raise InvalidArgument("write `for` instead of `async for`, or connect with magnetar.client for asyncio")


class Facade[InnerT]:
    """A blocking wrapper around an object that lives in the client's background event loop."""

    def __init__(self, portal: Callable[[], Portal], inner: InnerT) -> None:
        self._portal = portal
        self._inner = inner

    def _raise_unseen(self) -> None:
        """Raises the unreported failure of an earlier call, if any."""


def blocking[InnerT, **P, R](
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
        self._outcomes = Outcomes(portal)

    def __enter__(self) -> Self:
        self._run(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        portal = self._portal()
        if not portal.inherited:
            if not portal.stopped:  # A client that has stopped has already closed this object.
                self._run(self._inner.__aexit__(kind, error, traceback))
            if kind is None:
                self._raise_unseen()

    def close(self) -> None:
        """Closes this object, in the same way as leaving the `with` block."""
        if not self._portal().stopped:
            self._run(self._inner.close())
        self._raise_unseen()

    def _run(self, work: Coroutine[Any, Any, R]) -> R:
        return self._portal().run(work)

    @property
    def topic(self) -> str:
        """The full topic name, `tenant/namespace/topic`."""
        return self._inner.topic

    def _raise_unseen(self) -> None:
        self._outcomes.raise_unseen()
