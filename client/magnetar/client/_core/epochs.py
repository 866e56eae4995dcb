"""Acquires the next epoch of a producer name or of a topic's exclusive access."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from magnetar.client.errors import RetriableError


class EpochResponse(Protocol):
    @property
    def epoch(self) -> int: ...
    @property
    def outdated(self) -> bool: ...


async def take_next_epoch[ResponseT: EpochResponse](
    request: Callable[[int], Awaitable[ResponseT]], timeout_s: float, problem: str
) -> ResponseT:
    """Repeats a request until the broker grants an epoch. Raises RetriableError with `problem` after the timeout.

    Each request carries the newest epoch that the client knows, and the broker grants nothing if a newer epoch exists.
    A delayed duplicate of a request therefore cannot acquire another epoch, which would fence this client or a client
    that has taken over since.
    """
    response = await request(0)
    deadline = asyncio.get_running_loop().time() + timeout_s
    while response.outdated:
        if asyncio.get_running_loop().time() >= deadline:
            raise RetriableError(problem)
        response = await request(response.epoch)
    return response
