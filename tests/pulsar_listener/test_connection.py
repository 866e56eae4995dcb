"""A connection that breaks the protocol or stops responding affects only itself."""

import asyncio
import random
import subprocess
import sys
from contextlib import closing, suppress

import pytest
from fuzz.targets import decode_pulsar, pulsar_seeds
from structlog.testing import capture_logs

from magnetar.pulsar.network import connection
from magnetar.pulsar.protocol.frames import NAMES, FrameReader, parse_frame
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import eventually
from testing.pulsar import RawClient, Refused, address_of, command

CLOSED = EOFError, ConnectionError


def sized(data):
    return len(data).to_bytes(4, "big") + data


def mutated(rng, seed):
    data = bytearray(seed)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(data))
        data[at : at + 1] = rng.choice([*[rng.randbytes(1)] * 5, b"\0", b"\xff", b"", b"\xff" * 9 + b"\1"])
    return bytes(data)


def random_fields(rng, descriptor):
    """Returns fields of the right types, with values at the edges of their ranges."""

    def value(field):
        if field.message_type:
            return random_fields(rng, field.message_type)
        if field.name in ("topic", "subscription", "producer_id", "consumer_id") and rng.random() < 0.9:
            return "orders" if field.type == field.TYPE_STRING else 0
        edges = {
            field.TYPE_STRING: ["", "a", "a/b", "é\n" * 400],
            field.TYPE_BYTES: [b"", b"\xff", bytes(8), b"\xff" * 8],
            field.TYPE_BOOL: [False, True],
            field.TYPE_UINT32: [0, 1, 2**32 - 1],
            field.TYPE_UINT64: [0, 1, 2**64 - 1],
            field.TYPE_INT64: [0, 2, -1, 2**63 - 1, -(2**63)],
        }
        return rng.choice(edges.get(field.type, [0, 1, 2, 3, -1, 2**31 - 1]))

    usual = ("request_id", "topic", "subscription")
    chosen = [one for one in descriptor.fields if one.is_required or one.name in usual or rng.random() < 0.3]
    return {one.name: [value(one)] if one.is_repeated else value(one) for one in chosen}


def test_frames_may_arrive_byte_by_byte():
    reader, found = FrameReader(100), []
    for byte in bytes.fromhex("00000009 00000005 0812 920100") + command("send", b"content", sequence=1):
        reader.feed(bytes([byte]))
        if (data := reader.next()) is not None:
            found.append(parse_frame(data))
    assert [(name, content) for name, _, content in found] == [("ping", b""), ("send", b"content")]


@pytest.mark.parametrize("count", [2_000, pytest.param(40_000, marks=pytest.mark.long)])
def test_a_mutated_send_is_refused_or_can_be_delivered(count):
    rng, seeds = random.Random(count), list(pulsar_seeds())
    for _ in range(count):
        decode_pulsar(mutated(rng, rng.choice(seeds)))


async def test_a_malformed_frame_closes_only_its_connection(broker, raw, dial, registry):
    frames = [b"\x7f\xff\xff\xff", bytes(4), sized(b"\xff" * 9), sized(sized(b"\x08\x63")), sized(sized(b"\x08\x05"))]
    frames += command("hello"), command("done", request_id=1), command("send", b"\0\0\0\x09", producer_id=0)
    await raw.producer("orders")
    for data in frames:
        other = await dial(broker)
        await other.producer("orders")
        other.writer.write(data)
        with pytest.raises(CLOSED):
            await other.receive()
    assert (await raw.publish(b"v")).entry == 2
    assert registry.get_sample_value("magnetar_pulsar_cut_connections_total") == len(frames)
    await eventually(lambda: registry.get_sample_value("magnetar_pulsar_connections") == 1)


@pytest.mark.parametrize("count", [300, pytest.param(4_000, marks=pytest.mark.long)])
async def test_generated_commands_cause_no_internal_error(broker, raw, dial, count):
    rng, seeds, client = random.Random(count), list(pulsar_seeds()), await dial(broker)
    handled = next(iter(broker.protocols[0]._connections))._handlers
    kinds = [kind for kind in NAMES.values() if kind in handled]
    with capture_logs() as logs:
        for kind in rng.choices(kinds, k=count):
            fields = random_fields(rng, pb.Command.DESCRIPTOR.fields_by_name[kind].message_type)
            try:
                if kind == "send":
                    client.writer.write(sized(mutated(rng, rng.choice(seeds))))
                elif fields.pop("request_id", None) is None:
                    client.tell(kind, **fields)
                else:
                    with suppress(Refused):
                        await client.ask(kind, **fields)
                await client.sync()
                client.unread.clear()
            except CLOSED:
                client.close()
                client = await dial(broker)
    assert {(line["event"], repr(line.get("exc_info"))) for line in logs if line["log_level"] == "error"} == set()
    await raw.sync()


async def test_only_a_small_and_supported_hello_opens_a_connection(broker, dial, monkeypatch):
    for reason, fields in (
        ("too old", {"protocol_version": 6}),
        ("proxy", {"proxied_principal": "someone"}),
    ):
        with pytest.raises(Refused, match=reason):
            await dial(broker, **fields)
    for method in "basic", "tls":  # Without access control, credentials are ignored.
        await dial(broker, method=method, credential=b"admin:123456")
    for data, login_s in (command("open_producer", topic="orders"), 100), (b"\0\x10\0\0", 100), (b"\0", 0.01):
        monkeypatch.setattr(connection, "LOGIN_S", login_s)
        with closing(await RawClient.open(address_of(broker))) as client:
            client.writer.write(data)
            with pytest.raises(CLOSED):
                await client.receive()


async def test_a_client_stays_connected_only_while_it_answers_pings(broker, raw):
    [served] = broker.protocols[0]._connections
    for _ in range(2):
        for _ in range(connection.SILENT_TICKS_MAX - 1):
            served._tick()
        await raw.sync()
        await raw.sync()
    for _ in range(connection.SILENT_TICKS_MAX + 1):
        served._tick()
    assert (await raw.reader.read()).startswith(command("ping"))


async def test_unfinished_frames_share_one_budget(cluster, dial, monkeypatch):
    monkeypatch.setattr(connection, "RECEIVED_BYTES_MAX", 100_000)
    broker = await cluster.start_broker(pulsar_listen="127.0.0.1:0", pulsar_connections_per_host=2)
    large, small, data = await dial(broker), await dial(broker), command("ping", bytes(90_000))
    with pytest.raises(CLOSED):
        await dial(broker)
    assert "pulsar_connections_per_host" in broker.protocols[0].notices()[0]
    large.writer.write(data[:80_000])
    small.writer.write(data[:30_000])
    with pytest.raises(CLOSED):
        await large.receive()
    small.writer.write(data[30_000:])
    await small.receive("pong")


async def test_a_client_is_not_read_while_its_shard_cannot_write(cluster, dial):
    broker = await cluster.start_broker(pulsar_listen="127.0.0.1:0", pending_bytes=1 << 20)
    raw = await dial(broker)
    await raw.producer("orders")
    [served], [shard] = broker.protocols[0]._connections, broker.served
    cluster.disk.clear()
    for number in range(40):
        raw.send(bytes(100_000), number)
    await eventually(lambda: not served._transport.is_reading())
    assert shard.pending.used_bytes < 2 << 20
    cluster.disk.set()
    assert [(await raw.receive()).body.sequence for _ in range(40)] == list(range(40))


async def test_commands_wait_while_the_client_does_not_read(broker, raw, registry):
    [served] = broker.protocols[0]._connections
    for _ in range(24):
        served.send("done", pb.Done(request_id=0), bytes(1 << 20))
    raw.tell("ping")
    await eventually(lambda: len(served._frames) > 0)
    assert registry.get_sample_value("magnetar_pulsar_commands_total", {"command": "ping"}) is None
    await raw.receive("pong")


@pytest.mark.process
def test_a_server_without_the_port_does_not_import_the_listener():
    program = "import sys, magnetar.roles.standalone; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"magnetar.pulsar", pb.__name__}.isdisjoint(modules)


async def test_pipelined_commands_take_several_iterations_and_outlast_a_disconnect(raw, monkeypatch):
    loop, handle = asyncio.get_running_loop(), connection.Connection._handle
    flight, sizes, served = [], [], set()

    def count(self, data):
        if not flight:
            loop.call_soon(lambda: (sizes.append(len(flight)), flight.clear()))
        flight.append(data)
        served.add(self)
        handle(self, data)

    await raw.sync()
    monkeypatch.setattr(connection.Connection, "_handle", count)
    raw.writer.write(command("pong") * 2000)  # Like an acknowledgement, it has no response.
    raw.close()
    await eventually(lambda: any(one.is_closed for one in served) and not flight)
    assert (sum(sizes), max(sizes)) == (2000, 1 + connection.PIPELINED_PER_ITERATION)


async def test_the_protocol_version_of_the_rust_client_is_accepted(broker, dial):
    client = await dial(broker, protocol_version=12)
    await client.sync()
