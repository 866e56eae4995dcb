"""`magnetar transactions`, and what a client of an earlier release reads from a topic with transactions."""

import asyncio
import json

import pytest

from magnetar.client import TransactionAborted, connect
from testing.forked_standalone import standalone
from testing.open_transaction import OpenTransaction
from testing.wait_notes import without_wait_notes


def test_an_operator_lists_describes_and_aborts_a_transaction(magnetar) -> None:
    async def check(server: str) -> None:
        async def run(*arguments: str):
            return await asyncio.to_thread(magnetar.run, "transactions", *arguments, "--server", server)

        async with connect(server) as client, client.producer("orders") as producer:
            stored = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"x"), timeout=300)
            async with asyncio.timeout(30):
                while not await client.admin.transactions.list():  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            assert stored.id in (await run("list", "--topic", "orders")).out
            assert (await run("abort", stored.id)).is_refused(2, "--yes")
            assert json.loads((await run("abort", stored.id, "--dry-run", "--output", "json")).out)["state"] == "open"
            assert (await run("abort", stored.id, "--yes")).code == 0
            assert "aborted (operator)" in (await run("describe", stored.id)).out
            with pytest.raises(TransactionAborted, match="an operator aborted it"):
                await stored.commit()

    with standalone() as server:
        asyncio.run(check(server))


@pytest.mark.parametrize(("options", "printed"), [((), b"x\n"), (("--table",), b"k: x\n")])
def test_read_names_the_transaction_that_it_waits_for(magnetar, options, printed) -> None:
    async def check(server: str) -> None:
        async with connect(server) as client, client.producer("orders") as producer:
            stored = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"x", key="k"), timeout=60)
            reading = magnetar.start("read", "orders", *options, "--server", server)
            try:
                lines = filter(without_wait_notes, map(bytes.decode, reading.process.stderr))
                assert stored.id in await asyncio.to_thread(next, lines, "")
                await stored.commit()
                assert (await asyncio.to_thread(reading.end, None)).out == printed.decode()
            finally:
                reading.kill()

    with standalone() as server:
        asyncio.run(check(server))
