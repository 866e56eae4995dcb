"""The console undoes a deletion through the link that it shows, and follows a long restore."""

import asyncio
import re
from html import unescape
from urllib.parse import parse_qsl

import pytest

from magnetar.broker.undo.new_shard import NewShard
from testing.console_text import HERE, change, forms_of, text_of
from testing.undo_world import undoable_cluster


@pytest.fixture
async def cluster(tmp_path):
    async with undoable_cluster(tmp_path) as started:
        yield started


@pytest.fixture
async def broker(cluster):
    return cluster.broker


async def test_a_deleted_topic_is_restored_from_the_page_of_its_deletion(cluster, browser, monkeypatch):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(3))
    assert "reach of undo" in await text_of(browser, "/")
    path = "/topics/public/default/t/change/delete"
    done = await browser.post(path, data={**forms_of(await browser.get(path))[-1], "typed": "t"}, headers=HERE)
    [link] = re.findall(r'href="(/topics/change/restore[^"]*)"', done.text)
    form = forms_of(await browser.get(unescape(link), headers=HERE))[0]
    assert (form["topic"], form["as"]) == ("t", "")
    assert "last-positions=yes" in link

    may_finish, finish = asyncio.Event(), NewShard.finish

    async def slowly(shard, cursors):
        await may_finish.wait()
        await finish(shard, cursors)

    monkeypatch.setattr(NewShard, "finish", slowly)
    monkeypatch.setattr("magnetar.console.actions.undo.WAIT_S", 0.01)
    planned, begun = await change(browser, "/topics/change/restore", topic="t", at=form["at"])
    assert re.search("t would be created with 3 messages .* and the subscriptions s", planned)
    assert "t is being restored" in begun
    assert " copied" in await text_of(browser, "/topics/change/restores")
    may_finish.set()
    async with asyncio.timeout(20):
        while "restored 3 messages" not in await text_of(browser, "/topics/change/restores"):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert await cluster.backlog("t", "s", 3) == [0, 1, 2]


@pytest.mark.parametrize("mistake", ["skip", "move", "filter"])
async def test_the_link_restores_only_what_the_subscription_has_missed(cluster, browser, mistake):
    await cluster.admin.topics.create("t", shards=2)
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", [0], properties={"a": "other"})
    await cluster.send("t", range(1, 15), properties={"a": "b"})
    first, second = (await cluster.admin.subscriptions.describe("t", "s")).shards
    assert second.backlog_messages
    values = {"skip": {"count": "1"}, "move": {"to": f"{first.shard}:1"}, "filter": {"where": "a=b"}}[mistake]
    path = f"/topics/public/default/t/subscriptions/s/change/{mistake}"
    planned = await browser.post(path, data={**forms_of(await browser.get(path))[0], **values}, headers=HERE)
    done = await browser.post(path, data=forms_of(planned)[-1], headers=HERE)
    consumed = await cluster.backlog("t", "s", 14)
    [link] = re.findall(r'href="/topics/change/restore\?([^"]*)"', done.text)
    query = unescape(link).partition("#")[0]
    planned, done = await change(browser, "/topics/change/restore", **dict(parse_qsl(query)))
    assert "t-s-restored was created" in done, (planned, done)
    assert ("--former-filter" if mistake == "filter" else "--only") in planned
    assert sorted(consumed + await cluster.backlog("t-s-restored", "s", 1)) == list(range(15))
