"""What the console's tests in Chromium have in common: steps on a page, and a cluster that runs beside the browser."""

import asyncio
from contextlib import AsyncExitStack, contextmanager

from anyio.from_thread import start_blocking_portal

from magnetar.client import Client
from magnetar.console.server import ConsoleServer
from testing.broker_world import PATIENCE_S, eventually
from testing.undo_world import Undoable

PATIENCE_MS = 60_000
PHONE = {"width": 390, "height": 800}
SEGMENT_BYTES = 64 << 10


def path_of(topic, subscription=""):
    return f"/topics/public/default/{topic}" + (f"/subscriptions/{subscription}" if subscription else "")


def press(page, name, role="button"):
    """Clicks a button or a link, and waits for the page to which it leads."""
    with page.expect_event("load"):
        page.get_by_role(role, name=name).first.click()


def follow(page, name):
    press(page, name, "link")


def submit(page, button, **fields):
    for name, value in fields.items():
        page.locator(f"main [name='{name}']:not([type=hidden])").fill(value)
    press(page, button)


def column(page, name):
    return page.locator(f"td[data-column='{name}']").all_inner_texts()


def is_in_view(locator):
    return locator.evaluate("one => { const box = one.getBoundingClientRect(); return box.height > 0 && box.top >= 0 && box.bottom <= innerHeight + 1 }")  # noqa: E501  # fmt: skip


def wait_for_figure(page, label, value):
    page.locator(".figures div", has_text=label).locator("dd").get_by_text(value, exact=True).wait_for()


class Racks(Undoable):
    """Two brokers, and a bookie in each of three racks."""

    async def begin(self, stack):
        await stack.enter_async_context(self)
        for number in range(3):
            bookie = await self.start_bookie(f"bookie{number}", {"rack": f"r{number}"})
            await eventually(lambda bookie=bookie: bookie._registered.history_from_us)
        self.broker = await self.add_broker("broker0")
        await self.add_broker("broker1")
        self.client = await stack.enter_async_context(Client(self.broker.address, timeout=PATIENCE_S))

    async def add_broker(self, name, **settings):
        return await self.start_broker(
            name, tier_settings=self.settings, segment_bytes=SEGMENT_BYTES, trim_interval_s=0.1, **settings
        )


@contextmanager
def racks_with_console(folder, **options):
    """Yields the cluster and the console's URL. `cluster.run` awaits a coroutine in the thread of the cluster.

    Playwright occupies the event loop of the test's own thread.
    """

    async def create():
        cluster = Racks(folder)
        await cluster.begin(stack)
        return cluster

    async def awaited(coroutine):
        async with asyncio.timeout(PATIENCE_MS / 1000):
            return await coroutine

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(AsyncExitStack()) as stack:
        cluster = portal.call(create)
        cluster.run, cluster.stack = lambda coroutine: portal.call(awaited, coroutine), stack
        web = cluster.console = ConsoleServer(cluster.broker.address, 0, **{"response_s": 30.0, **options})
        try:
            yield cluster, web.start()
        finally:
            web.stop()
