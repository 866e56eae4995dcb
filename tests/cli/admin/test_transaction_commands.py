"""`magnetar transactions`, and what a client of an earlier release reads from a topic with transactions."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from magnetar.client import TransactionAborted, connect
from testing.forked_standalone import standalone
from testing.open_transaction import OpenTransaction, publish_aborted
from testing.released_version import RELEASES, released_environment
from testing.wait_notes import without_wait_notes

CONSUME = """
import sys
from magnetar.client import EARLIEST
from magnetar.client.sync import connect

with connect(sys.argv[1]) as client:
    for kind in ("stream", "queue"):
        with getattr(client, kind + "_consumer")("orders", subscription=kind, start=EARLIEST) as consumer:
            print(*(consumer.receive().payload.decode() for _ in range(3)))
"""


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


@pytest.mark.system
def test_a_released_client_receives_only_committed_messages(tmp_path) -> None:
    async def publish(server: str) -> None:
        async with connect(server) as client, client.producer("orders") as producer:
            await publish_aborted(client, producer, b"aborted")
            async with client.transaction() as tx:
                tx.send_many(producer, [b"first", b"second"])
            await publish_aborted(client, producer, b"aborted", b"aborted")
            await producer.send(b"plain")

    environment = os.environ | released_environment(tmp_path, RELEASES[1])
    with standalone() as server:
        asyncio.run(publish(server))
        command = [sys.executable, "-P", "-c", CONSUME, server]
        ran = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=60)
    assert ran.stdout.splitlines() == ["first second plain"] * 2
