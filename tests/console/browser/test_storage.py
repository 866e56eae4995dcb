"""The console of a cluster with two brokers and three racks: rebalancing, a failed bookie, and the archive."""

import pytest

from testing.console_browser import SEGMENT_BYTES, column, follow, path_of, press, racks_with_console
from testing.console_world import fill, repairing
from testing.tier_world import URL


@pytest.fixture
def racks(page, tmp_path):
    with racks_with_console(tmp_path) as (cluster, console):
        cluster.run(cluster.admin.topics.create("t", shards=4))
        cluster.run(fill(cluster.client, "t", 8, SEGMENT_BYTES))
        yield cluster, console
        page.goto("about:blank")


def test_brokers_racks_archived_segments_and_a_failed_bookie_are_shown(racks, page):
    cluster, console = racks
    page.goto(console + path_of("t"))
    page.get_by_text("rack r2").wait_for()
    assert set(column(page, "broker")) == {"broker0", "broker1"}

    cluster.run(cluster.bookies.pop("bookie2").stop())
    page.locator(".segments rect.missing").first.wait_for()
    page.goto(f"{console}/storage")
    page.locator("tr", has_text="bookie2").get_by_text("down", exact=True).wait_for()
    assert sorted(column(page, "down")) == ["0", "0", "1"]
    cluster.run(cluster.start_bookie("bookie2", {"rack": "r2"}))

    cluster.run(cluster.admin.tier.set(URL))
    cluster.run(cluster.admin.topics.policy("t", offload_after=0, local_retention=0))
    cluster.run(cluster.admin.tier.offload("t", wait=True))
    page.goto(console + path_of("t"))
    page.locator(".segments rect.archived", has_text="only in the archive").first.wait_for()
    follow(page, "Messages")
    assert len(column(page, "id")) == 8


def test_the_previewed_plan_runs_and_can_be_paused(racks, page):
    cluster, console = racks
    cluster.run(cluster.start_bookie("bookie3", {"rack": "r0"}))
    page.goto(f"{console}/cluster/change/rebalance")
    cluster.run(cluster.start_bookie("bookie4", {"rack": "r1"}))
    press(page, "Start rebalance")
    assert (page.locator("li.bad").count(), cluster.run(cluster.admin.rebalance.list())) == (1, [])
    press(page, "Preview")
    previewed = sorted(zip(column(page, "segment"), column(page, "source"), column(page, "target"), strict=True))
    cluster.run(fill(cluster.client, "t", 8, SEGMENT_BYTES))
    assert len(cluster.run(cluster.admin.rebalance.plan()).moves) > len(previewed) > 0
    press(page, "Start rebalance")
    name = cluster.run(cluster.admin.rebalance.status()).operation
    moves = cluster.run(cluster.admin.rebalance.moves(name))
    assert sorted((str(one.ledger), one.source, one.target) for one in moves) == previewed
    follow(page, "View progress")
    for verb in ("Pause", "Resume"):
        follow(page, verb)
        press(page, f"{verb} rebalance")
        assert f"{name} was {verb.lower()}d: 0 of" in page.locator("main").inner_text()
        follow(page, f"Operation {name}")


def test_an_empty_draining_bookie_says_that_it_can_be_stopped(racks, page):
    cluster, console = racks
    cluster.run(cluster.start_bookie("bookie3", {"rack": "r0"}))
    page.goto(f"{console}/bookies/bookie0/change/drain")
    press(page, "Drain bookie")
    follow(page, "Storage")
    row = page.locator("tr", has_text="bookie0")
    row.get_by_text("draining", exact=True).wait_for()
    cluster.run(cluster.stack.enter_async_context(repairing(cluster)))
    row.get_by_text("can be stopped").wait_for()


@pytest.mark.long
def test_the_skew_follows_a_rebalance(racks, page):
    cluster, console = racks
    for number in range(3):
        cluster.run(cluster.start_bookie(f"bookie{3 + number}", {"rack": f"r{number}"}))
    cluster.run(cluster.admin.rebalance.auto(enabled=True, delay=3600))
    cluster.run(cluster.stack.enter_async_context(repairing(cluster)))
    skew = "Number(document.querySelector('td[data-column=skew] bdi')?.textContent)"
    page.goto(f"{console}/storage")
    page.wait_for_function(f"() => {skew} > 60")
    follow(page, "Rebalance")
    press(page, "Start rebalance")
    follow(page, "Storage")
    page.wait_for_function(f"() => {skew} < 40")
