"""Keeps a native transaction open after its messages and acknowledgements are stored."""

import asyncio
from collections.abc import Callable

from magnetar.client import Client, Transaction


class OpenTransaction:
    """A transaction whose client has stopped just before it asks the coordinator to commit."""

    def __init__(self, client: Client, timeout: float | None) -> None:
        self.tx = client.transaction(timeout=timeout)
        self.id = ""
        self._stored = asyncio.Event()
        self._go_on = asyncio.Event()

    @classmethod
    async def begin(
        cls, client: Client, collect: Callable[[Transaction], object], timeout: float | None = None
    ) -> OpenTransaction:
        self = cls(client, timeout)
        send_all = self.tx._send_all

        async def stopping(deadline: float):
            self.transaction = await send_all(deadline)
            self.id = self.transaction.id.hex()
            self._stored.set()
            await self._go_on.wait()
            return self.transaction

        async def run() -> None:
            async with self.tx:
                collect(self.tx)

        self.tx._send_all = stopping
        self._task = asyncio.create_task(run())
        self._task.add_done_callback(lambda done: self._stored.set() or done.cancelled() or done.exception())
        await self._stored.wait()
        if self._task.done():
            await self._task
        return self

    async def commit(self) -> None:
        self._go_on.set()
        await self._task

    async def abort(self) -> None:
        """Aborts as the client does after a failure, and returns when the coordinator has responded."""
        await self.tx._coordinator._abort(self.transaction, self.tx._participants())
        await self.forget()

    async def forget(self) -> None:
        """Ends the client's part without telling the coordinator."""
        self._task.cancel()
        await asyncio.wait({self._task})


async def publish_aborted(client: Client, producer, *payloads: bytes, key: str | None = None) -> None:
    keys = None if key is None else [key] * len(payloads)
    await (await OpenTransaction.begin(client, lambda tx: tx.send_many(producer, payloads, keys))).abort()
