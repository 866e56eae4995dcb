"""`magnetar gateway` and the gateway of `magnetar standalone`, as processes: ports, tokens, TLS and failures."""

import asyncio
import itertools
import json
import re
import shutil
import socket
import subprocess
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import httpx
import pytest

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.cli.servers import gateway as command
from magnetar.client import connect
from magnetar.gateway.core.receipts import Receipt, Subscription
from magnetar.gateway.runtime import serving
from magnetar.gateway.settings import Addresses, Settings
from magnetar.node.certificates import new_authority
from testing.certificate_files import write_certificate
from testing.forked_server import ForkedServer
from testing.gateway_world import MANAGEMENT, PATIENCE_S, calling, gateway_for, numbers_in, ok, refusal
from testing.ports import free_ports

pytestmark = pytest.mark.process


@contextmanager
def process_of(*arguments):
    with ForkedServer(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def addresses_of(process):
    ready = json.loads(process.stdout.readline() or pytest.fail(process.stderr.read()))
    return Addresses(ready["gateway"], ready["gateway_grpc"]), ready


def standalone(folder, *options):
    return process_of("standalone", "--data-dir", folder, "--port", 0, "--http-port", 0, *options)


# --- ports ---


def test_a_default_port_that_is_taken_is_replaced_and_stays_on_loopback(server, monkeypatch):
    first, _ = free_ports(2)
    monkeypatch.setattr(command, "HTTP_PORT", first)
    gateways = [command.EmbeddedGateway("0.0.0.0", None, [], []) for _ in range(2)]
    try:
        one, other = [gateway.start(server, "") for gateway in gateways]
        assert one == (f"http://127.0.0.1:{first}", f"127.0.0.1:{first + 1}")
        assert set(one).isdisjoint(other)
        socket.create_server(("127.0.0.2", first)).close()
    finally:
        for gateway in gateways:
            gateway.stop()


async def test_standalone_serves_a_chosen_port_even_if_the_next_is_taken_and_stops_cleanly(tmp_path):
    port, following = free_ports(2)
    with (
        socket.create_server(("127.0.0.1", following)),
        standalone(tmp_path / "first", "--gateway-port", port, "--no-console") as process,
    ):
        assert "server 127.0.0.1" in process.stdout.readline()
        addresses = Addresses(*re.search(r"gateway (\S+), gRPC at (\S+)", process.stderr.readline()).groups())
        assert addresses.http == f"http://127.0.0.1:{port}"
        with standalone(tmp_path / "second", "--gateway-port", port) as second:
            assert second.wait(PATIENCE_S) == 1
            assert f"cannot listen on 127.0.0.1:{port}: address already in use" in second.stderr.read()
        async with calling(addresses, "orders") as gateway:
            call = await gateway.subscribe()
            await gateway.publish(b"job")
            assert (await call.read()).messages
            process.terminate()
            assert await call.code() == grpc.StatusCode.UNAVAILABLE
        assert (process.wait(PATIENCE_S), process.stderr.read()) == (0, "")


# --- tokens and TLS ---


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """The addresses of a secure standalone server's gateway, and the server's context file."""
    with standalone(tmp_path_factory.mktemp("secure"), "--secure", "--gateway-port", 0, "--output", "json") as process:
        addresses, ready = addresses_of(process)
        yield addresses, Path(ready["context"])


async def token_with(client, name, actions, topic):
    token = await client.admin.access.tokens.create(name, expires=timedelta(days=1))
    await client.admin.access.grant(f"token:{name}", topic, actions)
    return token


async def test_each_request_has_the_permissions_of_its_token(secure, topic):
    addresses, context = secure
    ca = (context.parent / "ca.crt").read_bytes()
    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(connect(context=context))
        await admin.admin.topics.create(topic)
        grants = {"shop": ["produce"], "worker": ["consume"], "rotated": ["consume"]}
        tokens = [await token_with(admin, name, actions, topic) for name, actions in grants.items()]
        shop, worker, rotated, nobody, forged = [
            await stack.enter_async_context(calling(addresses, topic, ca, secret))
            for secret in (*(token.secret for token in tokens), "", "forged")
        ]
        await shop.publish(b"job")
        assert [(await one.post(b"x")).status_code for one in (worker, nobody, forged)] == [403, 401, 401]
        assert "--token-file" not in (await nobody.post(b"x")).text
        assert (await shop.http.get(f"{shop.path}/events")).status_code == 403
        [message] = await worker.pull()
        for operation in ("ack", "nack", "extend"):
            assert [(await one.on_queue(operation, message)).status_code for one in (shop, nobody)] == [403, 401]
        ok(await rotated.on_queue("extend", message, visibility_timeout=600))
        ok(await rotated.on_queue("ack", message))

        request = pb.PublishRequest(topic=topic, messages=[{}])
        assert await nobody.Publish(request).code() == grpc.StatusCode.UNAUTHENTICATED
        await nobody.Publish(request, metadata=[("authorization", f"Bearer {tokens[0].secret}")])

        async with worker.events() as events:
            await admin.admin.access.tokens.revoke(tokens[1].id)
            *_, last = [event async for event in events]
        assert last["data"]["error"]["code"] == "not_authenticated"


async def test_a_token_with_too_many_groups_is_called_too_long(secure, topic):
    addresses, context = secure
    async with calling(addresses, topic, (context.parent / "ca.crt").read_bytes(), "x" * 13_000) as caller:
        response = await caller.post(b"x")
    assert (response.status_code, "the token is too long" in response.text) == (401, True)


async def test_managing_a_queue_needs_the_permissions_of_the_reference(secure, topic):
    addresses, context = secure
    ca = (context.parent / "ca.crt").read_bytes()
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(connect(context=context))
        grants = {"sender": ["produce"], "taker": ["produce", "consume"], "owner": ["admin"]}
        tokens = [(await token_with(client, name, actions, f"{topic}*")).secret for name, actions in grants.items()]
        callers = [await stack.enter_async_context(calling(addresses, topic, ca, one)) for one in ("", *tokens)]
        nobody, sender, taker, _ = callers

        async def statuses(method, path):
            return [(await one.http.request(method, f"{one.path}/{path}")).status_code for one in callers]

        assert await statuses("POST", "create") == [401, 204, 204, 204]
        assert await statuses("POST", "create?ttl=600") == [401, 403, 403, 204]
        assert await statuses("POST", "subscriptions/work/create") == [401, 403, 204, 204]
        assert await statuses("POST", "subscriptions/work/create") == [401, 204, 204, 204]
        await sender.publish(b"later", deliver_after=600)
        assert await statuses("GET", "subscriptions/work/backlog") == [401, 200, 200, 200]
        assert await statuses("POST", "subscriptions/work/purge?scheduled=true") == [401, 403, 200, 200]
        for operation in ("release", "dead-letter"):
            await sender.publish(b"job")
            [message] = await taker.pull()
            answers = [(await one.on_queue(operation, message)).status_code for one in (nobody, sender, taker)]
            assert answers == [401, 403, 204]
        purge = nobody.channel.unary_unary(f"{MANAGEMENT}/Purge", pb.PurgeRequest.SerializeToString)
        request = pb.PurgeRequest(topic=topic, subscription="work")
        metadata = [("authorization", f"Bearer {tokens[0]}")]
        assert await purge(request, metadata=metadata).code() == grpc.StatusCode.PERMISSION_DENIED


async def test_a_gateway_never_lends_its_own_token(secure, topic):
    _, context = secure
    with process_of("gateway", "--port", 0, "--context", context, "--output", "json") as process:
        addresses, _ = addresses_of(process)
        admin_token = (context.parent / "admin.token").read_text().strip()
        async with calling(addresses, topic) as nobody, calling(addresses, topic, token=admin_token) as admin:
            assert refusal(await nobody.post(b"x")) == (401, "not_authenticated")
            await admin.publish(b"x")


async def test_a_gateway_that_lacks_the_ca_does_not_blame_the_request(secure, topic):
    [server] = re.findall(r"127\.0\.0\.1:\d+", secure[1].read_text())
    receipt = Receipt(1, 0, 0).text(Subscription("", f"public/default/{topic}", "work"))
    async with gateway_for(server, topic) as gateway:
        for response in (await gateway.post(b"x"), await gateway.on_queue("ack", {"receipt": receipt})):
            assert refusal(response) == (503, "unavailable")
            assert "--ca" in response.text
        request = pb.PublishRequest(topic=topic, messages=[{}])
        assert await gateway.Publish(request).code() == grpc.StatusCode.UNAVAILABLE
        async with gateway.events({"accept": "text/event-stream"}) as events:
            assert [event["data"]["error"]["code"] async for event in events] == ["unavailable"]


async def test_a_renewed_certificate_is_served_and_plain_text_is_refused(server, topic, tmp_path):
    authorities = [new_authority(name, days=1) for name in ("old", "new")]
    old, new = [write_certificate(tmp_path / str(n), one, "127.0.0.1") for n, one in enumerate(authorities)]
    async with serving(Settings(server, port=0, certificate=old)) as addresses:
        for _ in range(2):
            async with calling(addresses, topic, (old / "ca.crt").read_bytes()) as gateway:
                await gateway.publish(b"x")
                await gateway.Publish(pb.PublishRequest(topic=topic, messages=[{}]))
            shutil.copytree(new, old, dirs_exist_ok=True)
        async with calling(addresses._replace(http=addresses.http.replace("https", "http")), topic) as plain:
            assert refusal(await plain.post(b"x")) == (400, "tls_required")
            assert (await plain.http.get("/readyz")).is_success


# --- two gateways ---


async def round_robin(ports):
    """Starts a TCP proxy that sends each new connection to the next port."""
    turns = itertools.cycle(ports)

    async def forward(reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
        writer.close()

    async def accept(reader, writer):
        try:
            upstream = await asyncio.open_connection("127.0.0.1", next(turns))
        except OSError:
            writer.close()
        else:
            await asyncio.gather(forward(reader, upstream[1]), forward(upstream[0], writer))

    return await asyncio.start_server(accept, "127.0.0.1", 0)


async def retried(request):
    for _ in range(5):
        with suppress(httpx.TransportError):
            return await request()
    pytest.fail("no gateway responded")


async def test_behind_a_round_robin_proxy_acknowledgements_work_and_a_killed_gateway_loses_nothing(
    server, client, topic
):
    arguments = ("gateway", "--port", 0, "--server", server, "--output", "json")
    with process_of(*arguments) as first, process_of(*arguments) as second:
        both = [addresses_of(process)[0] for process in (first, second)]
        proxy = await round_robin([urlsplit(addresses.http).port for addresses in both])
        address = both[0]._replace(http=f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        async with proxy, calling(address, topic) as gateway:
            gateway.http.headers["connection"] = "close"
            for start in (0, 10):
                await gateway.publish_numbers(range(start, start + 10), producer="shop", sequence=start)
            acknowledged = []
            for _ in range(5):  # The first gateway delivers, and the second acknowledges.
                acknowledged += await gateway.pull()
                ok(await gateway.on_queue("ack", acknowledged[-1]))
            [late] = await gateway.pull()
            await gateway.http.get("/readyz")
            [abandoned] = await gateway.pull()
            first.kill()
            ok(await retried(lambda: gateway.on_queue("ack", late)))
            acknowledged.append(late)
            ok(await retried(lambda: gateway.on_queue("extend", abandoned, visibility_timeout=0.1)))
            await retried(lambda: gateway.publish_numbers(range(10, 25), producer="shop", sequence=10))
            while len(acknowledged) < 25:
                messages = await retried(lambda: gateway.pull(max_messages=10))
                ok(await retried(lambda: gateway.on_queue("ack", *messages)))  # noqa: B023
                acknowledged += messages
    assert sorted(numbers_in(acknowledged)) == list(range(25))
    assert abandoned["id"] in [message["id"] for message in acknowledged]
    assert not await client.admin.subscriptions.peek(topic, "work")
