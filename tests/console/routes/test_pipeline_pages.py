"""The pages of pipelines, for pipelines that have run in a real cluster."""

import asyncio
import re
import subprocess
import sys

import httpx
import pytest

from magnetar.broker.broker import Broker
from magnetar.client import Client
from magnetar.console.app import create_app
from magnetar.console.data.query_cache import QueryCache
from magnetar.console.http.permissions import Permissions
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime import instance
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import create_state_topic, is_running, state_topic
from testing.console_text import main_text, text_of

PATIENCE_S = 60.0
MARKUP = "<script>alert(1)</script> {{ 7 * 7 }} `magnetar topics delete orders`"

WITHOUT_THE_EXTRA = """
import sys
sys.modules.update(dict.fromkeys(["duckdb", "numpy", "prometheus_client", "pyarrow"]))  # Importing them now fails.
import http.client
from magnetar.console.data import query_cache
from magnetar.console.server import ConsoleServer

query_cache.PAGE_WAIT_S = 60.0
console = ConsoleServer(sys.argv[1], 0, response_s=60.0)
connection = http.client.HTTPConnection(console.start().removeprefix("http://"))
connection.request("GET", "/pipelines/checks")
print(connection.getresponse().read().decode())
console.stop()
"""


def checks() -> Pipeline:
    pipeline = Pipeline("checks")

    @pipeline.each("orders", to="valid", errors="dead-letter")
    def check(order):
        if not order["price"]:
            raise ValueError(MARKUP)
        return order

    return pipeline


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(instance, "IDLE_S", 0.05)


@pytest.fixture
async def stopped(client: Client) -> None:
    """A pipeline that has rejected one row, and has not seen the last three."""
    async with client.producer("orders") as producer:
        await producer.send_many([b'{"price": 1}', b'{"price": 0}'])
        await PipelineRun(client, checks(), wait=False).run()
        await producer.send_many([b'{"price": 1}'] * 3)
    async with asyncio.timeout(PATIENCE_S):
        while await is_running(client, "checks"):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_cluster_without_pipelines_says_so(browser: httpx.AsyncClient) -> None:
    assert "No pipeline has run yet." in await text_of(browser, "/pipelines")
    assert "no pipeline of this name has run" in await text_of(browser, "/pipelines/nothing")
    response = await browser.get("/pipelines/<i>x")
    assert "<i>" not in response.text
    assert "internal error" not in main_text(response)


@pytest.mark.usefixtures("stopped")
async def test_lag_and_dead_letters_are_shown_and_a_reason_stays_text(browser: httpx.AsyncClient) -> None:
    assert re.search(r"checks stopped - orders 3 1 \d", await text_of(browser, "/pipelines"))
    response = await browser.get("/pipelines/checks")
    assert "messages of lag 3 dead letters 1" in main_text(response)
    assert re.search(r"Steps step reads writes \S+ orders ", main_text(response))
    assert "&lt;script&gt;alert(1)&lt;/script&gt; {{ 7 * 7 }} `magnetar topics delete orders`" in response.text
    [link] = re.findall(r'href="(/messages/[^"]+)"', response.text)
    assert "price" in await text_of(browser, link)


@pytest.mark.slow
@pytest.mark.usefixtures("stopped")
async def test_a_pipeline_with_unreadable_state_does_not_hide_the_others(
    browser: httpx.AsyncClient, client: Client
) -> None:
    await create_state_topic(client, "broken")
    async with client.producer(state_topic("broken")) as producer:
        await producer.send(b"not a commit")
    text = await text_of(browser, "/pipelines")
    assert "a message of the state topic is not a commit" in text
    assert "broken unknown - - - - - checks stopped" in text


@pytest.mark.slow
@pytest.mark.usefixtures("stopped", "browser")
async def test_a_console_that_hides_messages_hides_the_reasons_too(client: Client) -> None:
    responses = QueryCache(PATIENCE_S)
    transport = httpx.ASGITransport(create_app(client, responses, Permissions(messages=False)))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:7640") as browser:
        text = await text_of(browser, "/pipelines/checks")
    await responses.close()
    assert "dead letters 1" in text
    assert "Messages are hidden" in text
    assert "alert(1)" not in text


@pytest.mark.process
@pytest.mark.usefixtures("stopped")
async def test_the_page_works_without_the_libraries_of_pipelines(broker: Broker) -> None:
    command = [sys.executable, "-c", WITHOUT_THE_EXTRA, f"127.0.0.1:{broker.port}"]
    ran = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=2 * PATIENCE_S)
    assert "alert(1)" in ran.stdout, ran.stderr + ran.stdout
