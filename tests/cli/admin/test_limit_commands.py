"""`magnetar limits`, and how other commands behave at a limit."""

import json

import pytest

from magnetar.client.sync import connect
from magnetar.text.quantities import parse_byte_limit, parse_message_limit
from testing.forked_standalone import standalone


@pytest.mark.parametrize("text", ["10Mb/s", "10Mbps", "10 mb/s", "10Mbit/s", "800kb", "1Gib/s"])
def test_bits_are_not_read_as_bytes(text: str) -> None:
    with pytest.raises(ValueError, match="bits per second"):
        parse_byte_limit(text)


def test_rates_are_parsed_and_only_zero_removes_a_limit() -> None:
    assert [parse_byte_limit(text) for text in ("10MB/s", "1KiB", "0", "0MB/s")] == [10_000_000, 1024, 0, 0]
    assert [parse_message_limit(text) for text in ("5000/s", "7", "0")] == [5000, 7, 0]
    with pytest.raises(ValueError, match="less than one byte"):
        parse_byte_limit("0.1B/s")
    with pytest.raises(ValueError, match="whole number"):
        parse_message_limit("0.5/s")


def test_commands_exit_at_the_connection_limit(magnetar) -> None:
    with standalone() as server, connect(server) as client, client.producer("orders") as producer:
        producer.send(b"x")
        ran = magnetar.run(
            "limits", "namespace", "public/default", "--connections", 1, "--output", "json", "--server", server
        )
        assert json.loads(ran.out)["connections"] == client.admin.limits.namespace("public/default").connections == 1
        for command in ("read orders", "consume orders --subscription s --no-wait", "produce orders"):
            ran = magnetar.run(*command.split(), "--server", server, input=b"x\n")
            assert (ran.code, "has reached its connection limit" in ran.err) == (1, True), ran
