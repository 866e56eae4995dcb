"""`magnetar geo` against two clusters. The tutorial's test runs the usual path with real processes."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from io import StringIO
from itertools import dropwhile
from typing import Any

import pytest

from magnetar.cli.verbs import run_command_line
from magnetar.client import EARLIEST, LATEST, InvalidArgument
from magnetar.node.rpc import unavailable
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import reset_pipeline
from testing.geo_admin import topic_when
from testing.geo_links import publish
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site


class Commands:
    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    async def run(self, site: Site, line: str, code: int = 0) -> str:
        """Returns stdout followed by stderr."""
        self._capsys.readouterr()
        found = await asyncio.to_thread(run_command_line, ["geo", *line.split(), "--server", site.servers])
        out, err = self._capsys.readouterr()
        assert found == code, out + err
        return out + err

    async def json(self, site: Site, line: str) -> Any:
        lines = (await self.run(site, f"{line} --output json")).splitlines()
        # The clusters run in this process, so their log can precede the result.
        return json.JSONDecoder().raw_decode("".join(dropwhile(lambda one: not one.startswith(("{", "[")), lines)))[0]


@pytest.fixture
async def geo(regions: Regions, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Commands:
    # Only the main thread can handle signals.
    monkeypatch.setattr("magnetar.cli.framework.command._until_terminated", lambda main: main)
    commands = Commands(capsys)
    for site in (regions.east, regions.west):
        await commands.run(site, f"peer add {site.peer.name} --peer-context {site.peer.context}")
    await (await regions.east.client()).admin.topics.create(TOPIC)
    await commands.run(regions.east, f"enable {NAMESPACE} --peer west")
    await commands.run(regions.east, f"status {NAMESPACE} --wait")
    return commands


@pytest.mark.slow
async def test_a_pipeline_repeats_no_result_after_a_switch_in_either_direction(regions: Regions, geo: Commands) -> None:
    async def run(site: Site, **options: Any) -> list[int]:
        pipeline, client = Pipeline("billing"), await site.client()
        pipeline.each(TOPIC, to=f"{NAMESPACE}/invoices", name="bill")(lambda row: row)
        await PipelineRun(client, pipeline, wait=False, **options).run()
        async with client.reader(f"{NAMESPACE}/invoices", start=EARLIEST, stop=LATEST) as reader:
            return [json.loads(one.payload)["id"] async for one in reader]

    async def order(site: Site, id: int) -> None:
        async with (await site.client()).producer(TOPIC) as producer:
            await producer.send(b'{"id": %d}' % id)

    await order(regions.east, 1)
    assert await run(regions.east) == [1]
    assert "the pipeline billing stays" in await geo.run(regions.east, f"switch {NAMESPACE} --to west")
    with pytest.raises(InvalidArgument, match="no state in this cluster"):
        await run(regions.west)
    await run(regions.west, start=LATEST)
    await order(regions.west, 2)
    assert await run(regions.west) == [1, 2]
    await geo.run(regions.west, f"switch {NAMESPACE} --to east")
    with pytest.raises(InvalidArgument, match="west has been the primary"):
        await run(regions.east)
    await reset_pipeline(await regions.east.client(), "billing", LATEST)
    await order(regions.east, 3)
    assert await run(regions.east) == [1, 2, 3]


async def test_a_dry_run_changes_nothing(regions: Regions, geo: Commands) -> None:
    before = regions.east.record(), regions.west.record()
    for site, line in (
        (regions.east, f"pause {NAMESPACE}"),
        (regions.east, f"throttle {NAMESPACE} 5MB/s"),
        (regions.east, f"switch {NAMESPACE} --to west"),
        (regions.east, f"disable {NAMESPACE}"),
        (regions.east, "enable shop/us --peer west"),
        (regions.west, f"failover {NAMESPACE}"),
        (regions.west, f"reseed {TOPIC}"),
    ):
        assert "would be" in await geo.run(site, f"{line} --dry-run")
        assert (await geo.json(site, f"{line} --dry-run"))["dry_run"] is True
    assert (regions.east.record(), regions.west.record()) == before
    assert [one["namespace"] for one in await geo.json(regions.east, "list")] == [NAMESPACE]


async def test_a_failover_needs_a_confirmation(
    regions: Regions, geo: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "confirm this with --yes" in await geo.run(regions.west, f"failover {NAMESPACE}", 2)
    assert "confirm this with --yes" in await geo.run(regions.east, f"disable {NAMESPACE}", 2)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    for typed, code in (("y", 1), (NAMESPACE, 0)):
        assert not regions.west.record().is_primary
        terminal = StringIO(f"{typed}\n")
        monkeypatch.setattr(terminal, "isatty", lambda: True)
        monkeypatch.setattr(sys, "stdin", terminal)
        await geo.run(regions.west, f"failover {NAMESPACE}", code)
    assert regions.west.record().is_primary


async def test_status_lists_the_topics_with_a_backlog_and_says_what_is_unknown(regions: Regions, geo: Commands) -> None:
    await geo.run(regions.east, f"throttle {NAMESPACE} 5MB/s")
    regions.cut()
    async with (await regions.east.client()).producer(TOPIC) as producer:
        await producer.send_many([b"x"] * 3)
    shown = " ".join((await geo.run(regions.east, f"status {NAMESPACE}")).split())
    assert "peer west (unreachable)" in shown
    assert "throttle 5.0 MB/s" in shown
    assert "unsent from west unknown" in shown
    assert "shop/eu/orders to west 3 " in shown
    found = await geo.json(regions.east, f"status {NAMESPACE}")
    assert (found["incoming"], found["outgoing"]["backlog"]["messages"]) == (None, 3)


async def test_an_undone_switch_fails_with_its_cause(regions: Regions, geo: Commands) -> None:
    async def refuse_messages(method: str, _request: bytes, call: Callable[[], Awaitable[bytes]]) -> bytes:
        if method == "Replicate":
            raise unavailable("the disks are full")
        return await call()

    regions.east.link.intercept = refuse_messages
    async with (await regions.east.client()).producer(TOPIC) as producer:
        await producer.send(b"x")
    shown = await geo.run(regions.east, f"switch {NAMESPACE} --to west --undo-after 0.5s", 1)
    assert "the switch was undone, and this cluster is still the primary" in shown
    assert regions.east.record().is_primary


async def test_a_peer_is_removed_only_when_no_namespace_uses_it(regions: Regions, geo: Commands) -> None:
    assert str(regions.west.context) in await geo.run(regions.east, "peer list")
    assert NAMESPACE in await geo.run(regions.east, "peer remove west", 1)
    await geo.run(regions.east, f"disable {NAMESPACE} --yes")
    assert "not replicated" in await geo.run(regions.east, f"status {NAMESPACE}", 1)
    await geo.run(regions.east, "peer remove west")
    assert await geo.json(regions.east, "peer list") == []


async def test_verify_names_what_is_not_replicated(regions: Regions, geo: Commands) -> None:
    admin = (await regions.east.client()).admin
    await admin.topics.policy(TOPIC, geo_subscriptions="billing")
    await admin.topics.create(f"{NAMESPACE}/local")
    await admin.topics.policy(f"{NAMESPACE}/local", geo="off")
    await topic_when(regions.east, lambda one: not one.geo.is_linked, f"{NAMESPACE}/local")
    for name in ("billing", "audit"):
        await admin.subscriptions.create(TOPIC, name)
    await geo.run(regions.east, f"status {NAMESPACE} --wait")
    shown = await geo.run(regions.east, f"verify {NAMESPACE} --max-lag 20s")
    assert "The replicated parts match, but replication leaves out 1 topic and 1 subscription" in shown
    found = await geo.json(regions.east, f"verify {NAMESPACE} --max-lag 20s")
    assert [one["subject"] for one in found["differences"]] == [f"{NAMESPACE}/local", f"{TOPIC}/audit"]


async def test_resume_names_the_topics_that_stay_stopped(regions: Regions, geo: Commands) -> None:
    assert "is resumed\n" in await geo.run(regions.east, f"resume {NAMESPACE}")
    await regions.east.broker.topics.mark_diverged(TOPIC)
    shown = await geo.run(regions.east, f"resume {NAMESPACE} --merge")
    assert f"except for what stays stopped\nwarning: {TOPIC} stays stopped" in shown
    assert f"geo reseed {TOPIC}" in shown


async def test_the_exit_code_of_verify_tells_lag_from_divergence(regions: Regions, geo: Commands) -> None:
    await publish(regions.east, range(3))
    found = await geo.json(regions.west, f"verify {NAMESPACE} --max-lag 20s --rate 0")
    assert (found["result"], found["compared"]["messages"], found["differences"]) == ("ok", 3, [])
    await geo.run(regions.east, f"pause {NAMESPACE}")
    await publish(regions.east, range(2))
    assert "not reached west: 2" in await geo.run(regions.east, f"verify {NAMESPACE} --topic orders --max-lag 0", 3)
    await regions.west.broker.topics.mark_diverged(TOPIC)
    assert f"geo reseed {TOPIC}" in await geo.run(regions.east, f"verify {NAMESPACE}", 10)
    await geo.run(regions.east, f"verify {NAMESPACE} --rate fast", 2)
