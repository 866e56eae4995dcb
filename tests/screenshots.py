"""`make screenshots`: takes the pictures of the console for the README and the manual. It takes four minutes.

They show a healthy cluster, a topic whose shards were split and merged while it was in use, the segments of a topic,
a rebalance plan, and a replicated namespace. The clusters run in this process, on free ports and in a temporary
directory. Needs `chromium`.
"""

import asyncio
import itertools
import math
import shutil
import tempfile
from pathlib import Path

from playwright.async_api import async_playwright

from magnetar.client import EARLIEST, Client, connect
from magnetar.console.server import ConsoleServer
from testing.broker_world import Cluster
from testing.console_world import fill
from testing.geo_world import NAMESPACE, two_regions

PICTURES = Path(__file__).resolve().parents[1] / "docs/images"
TOPICS = {"arrivals": 2_400, "delays": 180}
SEGMENT_BYTES = 256 << 10
WARM_UP_S = 25
"""The console starts this late, so that the burst that fills the topics is not in its charts."""
SECONDS = 150
SPLIT_AT, SPLIT_AGAIN_AT, MERGE_AT = 30, 60, 100
"""Seconds after the first message."""


async def add_bookies(cluster: Cluster) -> None:
    """Starts one more bookie in each of three racks."""
    for rack in ("eu-1a", "eu-1b", "eu-1c"):
        await cluster.start_bookie(f"bookie{len(cluster.bookies)}", {"rack": rack})


async def prepare(cluster: Cluster, client: Client) -> None:
    await client.admin.topics.create("radar", shards=3)
    await fill(client, "radar", 100, SEGMENT_BYTES // 4)
    await add_bookies(cluster)
    await fill(client, "radar", 100, SEGMENT_BYTES // 4)
    await client.admin.tier.set((cluster.folder / "archive").as_uri())
    await client.admin.topics.policy("radar", offload_after=0, local_bytes=13 * SEGMENT_BYTES)
    for topic, count in TOPICS.items():
        await client.admin.topics.create(topic, shards=2)
        async with client.producer(topic) as producer:
            for number in range(count):
                producer.send_nowait(b"flight %d" % number, key=f"gate-{number % 40}")
    await client.admin.topics.create("departures")
    await client.admin.subscriptions.create("departures", "board", type="queue", start=EARLIEST)
    await client.admin.subscriptions.create("departures", "analytics", type="stream", start=EARLIEST)


async def handle_departures(client: Client) -> None:
    """Acknowledges every message until the task is cancelled."""
    async with client.queue_consumer("departures", subscription="board") as queue:
        async for message in queue:
            async with message:
                pass


async def publish_departures(client: Client) -> None:
    """Publishes at a varying rate until the task is cancelled, and splits and merges shards meanwhile."""
    async with client.producer("departures") as producer:
        for second in itertools.count():
            for number in range(int(300 + 250 * math.sin(second / 12))):
                producer.send_nowait(b"flight %d is boarding" % number, key=f"gate-{number % 97}")
            if second in (SPLIT_AT, SPLIT_AGAIN_AT):
                await client.admin.topics.split("departures")
            if second == MERGE_AT:
                shards = [
                    one for one in (await client.admin.topics.describe("departures")).shards if one.state == "OPEN"
                ]
                first, second_, *_ = sorted(shards, key=lambda one: one.slots)
                await client.admin.topics.merge("departures", [first.shard, second_.shard])
            await asyncio.sleep(1.0)


async def take_picture(address: str, name: str, scheme: str, text: str, height: int | None = 750) -> None:
    """Saves a picture of the page once it shows this text. Without `height`, saves only the part with the text."""
    async with async_playwright() as started:
        browser = await started.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-background-networking"]
        )
        page = await browser.new_page(viewport={"width": 1280, "height": height or 750}, color_scheme=scheme)
        await page.goto(address)
        await page.get_by_text(text).first.wait_for(timeout=60_000)
        await page.evaluate("document.querySelector('main').removeAttribute('data-live')")
        part = page if height else page.locator("figure, section", has_text=text)
        await part.screenshot(path=PICTURES / name)
        await browser.close()


async def picture_replication(folder: Path) -> None:
    """Shows a primary whose standby is catching up over a throttled link."""
    async with two_regions(folder) as regions:
        east, west = await regions.east.client(), await regions.west.client()
        await east.admin.geo.add_peer("west", regions.west.context)
        await west.admin.geo.add_peer("east", regions.east.context)
        await east.admin.geo.enable(NAMESPACE, "west")
        await east.admin.geo.throttle(NAMESPACE, "200kB/s")
        for topic, count in {"orders": 120, "payments": 45, "refunds": 0}.items():
            await east.admin.topics.create(f"{NAMESPACE}/{topic}")
            await fill(east, f"{NAMESPACE}/{topic}", count, 100_000)
        console = ConsoleServer(regions.east.servers, 0)
        await take_picture(f"{console.start()}/geo/{NAMESPACE}", "console-geo.png", "light", "From west", 730)
        await asyncio.to_thread(console.stop)


async def main() -> None:
    with tempfile.TemporaryDirectory(prefix="magnetar-") as folder:
        await picture_replication(Path(folder))
    with tempfile.TemporaryDirectory(prefix="magnetar-") as folder:
        async with Cluster(Path(folder)) as cluster:
            await add_bookies(cluster)
            server = f"127.0.0.1:{(await cluster.start_broker(segment_bytes=SEGMENT_BYTES)).port}"
            async with connect(server) as client:
                await prepare(cluster, client)
                handling = asyncio.create_task(handle_departures(client))
                publishing = asyncio.create_task(publish_departures(client))
                await asyncio.sleep(WARM_UP_S)
                console = ConsoleServer(server, 0)
                address = console.start()
                await asyncio.sleep(SECONDS)
                problems = (await client.admin.cluster.health()).problems
                assert not problems, problems
                await take_picture(address, "console.png", "light", "Busiest topics", 800)
                topic = f"{address}/topics/public/default/departures"
                await take_picture(topic, "console-topic.png", "dark", "Shards over time", 1230)
                radar, plan = f"{address}/topics/public/default/radar", f"{address}/cluster/change/rebalance"
                await take_picture(radar, "console-segments.png", "light", "rack eu-1a", height=None)
                await take_picture(plan, "console-rebalance.png", "light", "Bytes per bookie", height=None)
                handling.cancel()
                publishing.cancel()
                await asyncio.gather(handling, publishing, return_exceptions=True)
                await asyncio.to_thread(console.stop)


if __name__ == "__main__":
    asyncio.run(main())
