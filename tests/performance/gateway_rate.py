"""Compares batched publishing through a gateway with the Python client, in alternating rounds against one server.

The server, the gateway and this program are separate processes. Each caller keeps several requests in flight. The
gateway's callers encode their request once and use no HTTP library, so that they do not measure the speed of Python
libraries. The run fails if the median rate of a gateway API is below RATIO_MIN of the client's.
"""

import argparse
import asyncio
import json
import re
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from statistics import median
from urllib.parse import urlsplit

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import connect
from magnetar.client.testing import standalone
from magnetar.rpc.channel import open_channel

RATIO_MIN = 0.4
MESSAGES = 1000
IN_FLIGHT = 4


async def rate(publish: Callable[[], Awaitable[int]], duration_s: float) -> float:
    """Returns the confirmed messages per second."""

    async def caller() -> int:
        count = 0
        while time.monotonic() < started_s + duration_s:
            count += await publish()
        return count

    started_s = time.monotonic()
    return sum(await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))) / (time.monotonic() - started_s)


async def measure(server: str, gateway: dict[str, str], options: argparse.Namespace) -> dict[str, list[float]]:
    payloads = [json.dumps({"order": n, "text": ""}).encode() for n in range(MESSAGES)]
    payloads = [one[:-2] + b"x" * (options.size - len(one)) + one[-2:] for one in payloads]
    lines = b"\n".join(payloads)
    url, idle = urlsplit(gateway["gateway"]), []
    http_request = (
        b"POST /v1/topics/public/default/rate/messages HTTP/1.1\r\nHost: localhost\r\n"
        b"Content-Type: application/jsonl\r\nContent-Length: %d\r\n\r\n%s" % (len(lines), lines)
    )
    request = pb.PublishRequest(topic="rate", messages=[{"payload": one} for one in payloads]).SerializeToString()
    async with (
        connect(server) as client,
        client.producer("rate") as producer,
        open_channel(gateway["gateway_grpc"]) as channel,
    ):

        async def native() -> int:
            return len(await producer.send_many(payloads))

        async def over_grpc() -> int:
            response = await channel.unary_unary("/magnetar.api.v1.GatewayService/Publish")(request)
            return len(pb.PublishResponse.FromString(response).ids)

        async def over_http() -> int:
            reader, writer = idle.pop() if idle else await asyncio.open_connection(url.hostname, url.port)
            writer.write(http_request)
            head = await reader.readuntil(b"\r\n\r\n")
            body = await reader.readexactly(int(re.search(rb"content-length: (\d+)", head)[1]))
            idle.append((reader, writer))
            return len(json.loads(body)["ids"])

        callers = {"Python client": native, "gRPC": over_grpc, "HTTP": over_http}
        rates: dict[str, list[float]] = {name: [] for name in callers}
        for _ in range(options.rounds):
            for name, publish in callers.items():
                rates[name].append(await rate(publish, options.seconds))
        return rates


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=1024, help="bytes per message")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of one measurement")
    options = parser.parse_args()
    with standalone() as server:
        command = [sys.executable, "-m", "magnetar", "gateway", "--server", server, "--port", "0", "--output", "json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as gateway:
            try:
                rates = asyncio.run(measure(server, json.loads(gateway.stdout.readline()), options))
            finally:
                gateway.terminate()
    ratios = {name: median(values) / median(rates["Python client"]) for name, values in rates.items()}
    for name, values in rates.items():
        print(f"{name:14}{median(values):10,.0f} messages/s   ratio {ratios[name]:.2f}")
    return int(min(ratios.values()) < RATIO_MIN)


if __name__ == "__main__":
    sys.exit(main())
