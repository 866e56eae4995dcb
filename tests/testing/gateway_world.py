"""Callers of a gateway, and a gateway that runs in the test's event loop."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import httpx

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.gateway.runtime import serving
from magnetar.gateway.settings import Addresses, Settings
from magnetar.rpc.channel import ChannelTls, open_channel

PATIENCE_S = 60.0
JSONL = {"content-type": "application/jsonl"}
SERVICE = "/magnetar.api.v1.GatewayService"
MANAGEMENT = "/magnetar.api.v1.ManagementService"


class Caller:
    """Calls one gateway for one topic in `public/default`."""

    def __init__(self, addresses: Addresses, http: httpx.AsyncClient, channel: grpc.aio.Channel, topic: str) -> None:
        self.addresses, self.http, self.channel, self.topic = addresses, http, channel, topic
        self.path = f"/v1/topics/public/default/{topic}"
        self.Publish = channel.unary_unary(
            f"{SERVICE}/Publish", pb.PublishRequest.SerializeToString, pb.PublishResponse.FromString
        )
        self.Subscribe = channel.stream_stream(
            f"{SERVICE}/Subscribe", pb.SubscribeRequest.SerializeToString, pb.SubscribeResponse.FromString
        )
        self.Read = channel.unary_stream(
            f"{SERVICE}/Read", pb.ReadRequest.SerializeToString, pb.ReadResponse.FromString
        )

    async def post(self, body: bytes | str, headers: dict[str, str] | None = None, **query: Any) -> httpx.Response:
        return await self.http.post(f"{self.path}/messages", content=body, headers=headers, params=query)

    async def publish(self, body: bytes | str, headers: dict[str, str] | None = None, **query: Any) -> list[str]:
        return list(ok(await self.post(body, headers, **query))["ids"])

    async def publish_numbers(self, numbers: range, **query: Any) -> list[str]:
        """Publishes `{"n": NUMBER}` for each number, with the number as its key."""
        return await self.publish("".join(f'{{"n": {n}}}\n' for n in numbers), JSONL, key_field="n", **query)

    async def read(self, **query: Any) -> Any:
        return ok(await self.http.get(f"{self.path}/messages", params={"max_messages": 1000, **query}))

    async def on_queue(
        self, operation: str, *messages: Any, subscription: str = "work", **query: Any
    ) -> httpx.Response:
        body = {"receipts": [message["receipt"] for message in messages]} if messages else None
        return await self.http.post(f"{self.path}/subscriptions/{subscription}/{operation}", json=body, params=query)

    async def pull(self, **query: Any) -> Any:
        return ok(await self.on_queue("pull", **{"wait": 50, "visibility_timeout": 600, **query}))["messages"]

    @asynccontextmanager
    async def events(self, headers: dict[str, str] | None = None, **query: Any) -> AsyncIterator[AsyncIterator[Any]]:
        """Provides the events, each as a dict of its fields."""

        async def parsed(response: httpx.Response) -> AsyncIterator[Any]:
            rest = b""
            async for piece in response.aiter_bytes():
                *complete, rest = (rest + piece).split(b"\n\n")
                for event in complete:
                    fields = dict(line.partition(": ")[::2] for line in event.decode().split("\n"))
                    yield {name: json.loads(text) if name == "data" and text else text for name, text in fields.items()}

        async with self.http.stream("GET", f"{self.path}/events", headers=headers, params=query) as response:
            assert response.status_code == 200, await response.aread()
            yield parsed(response)

    async def subscribe(self, metadata: Any = None, **options: Any) -> Any:
        """Returns a `Subscribe` call whose subscription is open."""
        call = self.Subscribe(metadata=metadata)
        await call.write(pb.SubscribeRequest(open={"topic": self.topic, "subscription": "work", **options}))
        assert await call.read() == pb.SubscribeResponse()
        return call

    async def metric(self, series: str) -> float:
        lines = (await self.http.get("/metrics")).text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"magnetar_gateway_{series}"))

    async def until_in_use(self, resource: str, amount: int) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while await self.metric(f'in_use{{resource="{resource}"}}') != amount:  # noqa: ASYNC110
                await asyncio.sleep(0.02)


def ok(response: httpx.Response) -> Any:
    assert response.is_success, response.text
    return response.json() if response.content else None


def refusal(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["code"]


def numbers_in(messages: Any) -> list[int]:
    payload: Callable[[Any], Any] = lambda one: one["payload"] if isinstance(one, dict) else one.payload  # noqa: E731
    return [json.loads(payload(message))["n"] for message in messages]


@asynccontextmanager
async def calling(addresses: Addresses, topic: str, ca: bytes = b"", token: str = "") -> AsyncIterator[Caller]:
    verify = ssl.create_default_context(cadata=ca.decode()) if ca else False
    headers = {"authorization": f"Bearer {token}"} if token else {}
    async with (
        httpx.AsyncClient(
            base_url=addresses.http, trust_env=False, verify=verify, timeout=PATIENCE_S, headers=headers
        ) as http,
        open_channel(addresses.grpc, tls=ChannelTls(ca) if ca else None) as channel,
    ):
        yield Caller(addresses, http, channel, topic)


@asynccontextmanager
async def gateway_for(server: str, topic: str, **settings: Any) -> AsyncIterator[Caller]:
    async with serving(Settings(server, port=0, **settings)) as addresses, calling(addresses, topic) as caller:
        yield caller
