"""Type checkers infer the type of a topic's values from `schema=`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from typing import Any, assert_type
from pydantic import BaseModel, TypeAdapter
from magnetar.client import Client, Message, Producer, QueueConsumer, Schema, sync

class Order(BaseModel):
    total: int

class Refund(BaseModel):
    why: str

def untyped(message: Message) -> None:
    print(message.value.anything)

def refund(message: Message[Refund]) -> None: ...

async def asynchronous(client: Client, events: TypeAdapter[Order | Refund]) -> tuple[Producer, QueueConsumer]:
    async with client.producer("t", schema=Order) as producer:
        await producer.send(Order(total=1))
        await producer.send_many([{"total": 1}])
        await producer.send(Refund(why=""))  # error
    await client.producer("t", schema=Order | Refund).send(Refund(why=""))
    await client.producer("t").send(b"")
    await client.producer("t").send(1)  # error
    queue = client.queue_consumer("t", subscription="s", schema=Order)
    print((await queue.receive()).value.totl)  # error
    await queue.run(untyped)
    await queue.run(refund)  # error
    async for batch in client.reader("t", schema=events).batches():
        assert_type(batch.values, list[Order | Refund])
    assert_type((await client.reader("t", schema=Schema.any()).receive()).value, Any)
    return producer, queue

def blocking(client: sync.Client) -> tuple[sync.Producer, sync.StreamConsumer]:
    with client.producer("t", schema=Order) as producer:
        producer.send(Order(total=1), key="k")
        producer.send(Refund(why=""))  # error
        producer.send_many([Refund(why="")])  # error
        producer.send_nowait(Refund(why=""))  # error
    with client.stream_consumer("t", subscription="s", schema=Order) as stream:
        for message in stream:
            assert_type(message, Message[Order])
            stream.ack(message)
    return producer, stream
"""


@pytest.mark.slow
def test_mypy_reports_exactly_the_wrong_lines_of_a_program(tmp_path):
    (tmp_path / "typed_program.py").write_text(PROGRAM)
    # Running in the project's root reuses the cache of `make check`.
    command = [sys.executable, "-m", "mypy", "--strict", tmp_path / "typed_program.py"]
    ran = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True)
    reported = {int(line) for line in re.findall(r"typed_program\.py:(\d+): error", ran.stdout)}
    wrong = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# error")}
    assert reported == wrong, ran.stdout + ran.stderr
