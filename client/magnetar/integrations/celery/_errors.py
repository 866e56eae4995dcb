"""The errors of the transport."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kombu.exceptions import ChannelError


class GatewayUnavailable(ConnectionError):
    """No gateway has completed the request, which may have had its effect. kombu and Celery retry after this error."""


class Refused(ChannelError):  # type: ignore[misc]
    """The request had no effect, and repeating it will not help.

    Attributes:
        status: The HTTP status, or 0 if the transport itself has refused the request.
        receipts: The receipts that had no effect, if that is the only problem.
    """

    def __init__(self, message: str, status: int = 0, receipts: Sequence[str] = ()) -> None:
        super().__init__(message, reply_code=status)
        self.status = status
        self.receipts = receipts

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.status)


@contextmanager
def unless_forbidden() -> Iterator[None]:
    """Ends the block without an error if the token lacks a permission."""
    try:
        yield
    except Refused as error:
        if error.status != 403:
            raise
