"""What pages say, without a cluster."""

from datetime import UTC, datetime

import pytest

from magnetar.client import (
    BookieDescription,
    ClusterHealth,
    ClusterTraffic,
    DownServer,
    HealthFinding,
    SubscriptionBehind,
    TopicTraffic,
)
from magnetar.console.data.query_cache import Seen
from magnetar.console.views.cluster import REMARKS_MAX, cluster_page
from magnetar.console.views.servers import bookies_section
from magnetar.console.views.topic_list import ROWS_MAX, select
from magnetar.console.widgets.page import Bar, pieces

NOT_YET: Seen[list] = Seen(None)


def commands(text: str) -> list[str]:
    return [piece.text for piece in pieces(text) if piece.is_command]


def test_commands_in_a_sentence_are_found() -> None:
    text = "delete it with `magnetar subscriptions delete a/b/c billing`, or look: `magnetar cluster health`"
    assert commands(text) == ["magnetar subscriptions delete a/b/c billing", "magnetar cluster health"]
    assert "".join(piece.text for piece in pieces(text)) == text.replace("`", "")


@pytest.mark.parametrize(
    "text",
    [
        "run `magnetar topics delete $(reboot)`",
        "run `magnetar topics list; reboot`",
        "run `magnetar topics list\nreboot`",
        "run `rm -rf data now`",
        "it failed cause=`magnetar topics delete orders`",
        "it failed cause=`x` `magnetar topics delete orders`",
    ],
)
def test_what_a_user_could_have_written_is_no_command(text: str) -> None:
    assert commands(text) == []
    assert "".join(piece.text for piece in pieces(text)) == text


def test_a_search_covers_all_names_and_a_page_has_few() -> None:
    names = [f"public/default/Orders-{number:05}" for number in range(10_000)]
    assert select(names, "", 1).names == names[:ROWS_MAX]
    assert select(names, "", 10**9).names == names[-ROWS_MAX:]
    found = select(names, "orders-0999", 1)
    assert (found.matches, found.names, found.is_last) == (10, names[9990:], True)
    assert select(names, "nothing", 3).names == []


def test_the_busiest_and_those_furthest_behind_come_first_if_that_is_wanted() -> None:
    names = [f"a/b/{letter}" for letter in "abcdef"]
    rates = tuple(TopicTraffic(f"a/b/{letter}", 1.0, 1.0, 0.0) for letter in "dxb")
    behind = tuple(SubscriptionBehind(f"a/b/{of}", "s", messages, 1, 1.0, 0) for of, messages in (("c", 3), ("e", 7)))
    traffic = ClusterTraffic(1.0, 1.0, 0.0, rates, behind, ())
    assert "".join(name[-1] for name in select(names, "", 1, "busiest", traffic).names) == "dbacef"
    assert "".join(name[-1] for name in select(names, "", 1, "behind", traffic).names) == "ecabdf"
    assert select(names, "/f", 1, "busiest", traffic).names == ["a/b/f"]
    assert select(names, "", 1, "nonsense", traffic) == select(names, "", 1)


def test_a_cluster_that_is_down_leaves_its_last_state_on_the_page() -> None:
    health = ClusterHealth(True, 1, 1, 0, 0, ())
    page = cluster_page(Seen(health, "no broker answers", 90.0), NOT_YET, NOT_YET, NOT_YET)
    assert page.summary == "The cluster is not responding. This is its last known state"
    assert page.remarks[0].pieces[0].text == "no broker answers (showing data from 1 min 30 s ago)"
    first = cluster_page(Seen(None), NOT_YET, NOT_YET, NOT_YET)
    assert (first.summary, first.remarks) == ("Loading ...", [])


def test_a_finding_leads_to_the_page_of_what_it_is_about() -> None:
    about = [("subscription", "s", "a/b/c"), ("shard", "7", "a/b/c"), ("shard", "7", None), ("bookie", "k", None)]
    findings = tuple(HealthFinding("problem", str(number), *one, ()) for number, one in enumerate(about))
    health = ClusterHealth(False, 1, 1, 0, 0, tuple(one.text for one in findings), (), findings)
    page = cluster_page(Seen(health), NOT_YET, NOT_YET, NOT_YET)
    assert [one.href for one in page.remarks] == ["/topics/a/b/c/subscriptions/s", "/topics/a/b/c", "", "/bookies/k"]


def test_the_age_of_cached_health_records_includes_that_of_the_response() -> None:
    def ages(cache_age_s: float | None) -> list[str]:
        health = Seen(ClusterHealth(True, 1, 1, 0, 0, (), cache_age_s=cache_age_s), age_s=5.0)
        return [str(one) for one in cluster_page(health, NOT_YET, NOT_YET, NOT_YET).figures if "cached" in str(one)]

    assert ages(None) == []
    assert "1 min 30 s" in ages(85.0)[0]


def test_many_problems_are_counted() -> None:
    health = ClusterHealth(False, 1, 1, 0, 0, tuple(f"problem {number}" for number in range(30)), ("notice",))
    page = cluster_page(Seen(health), NOT_YET, NOT_YET, NOT_YET)
    assert page.summary == "30 problems"
    assert [remark.tone for remark in page.remarks] == ["bad"] * (REMARKS_MAX + 1) + ["warn"]
    assert page.remarks[REMARKS_MAX].pieces[0].text == "and 23 more"
    assert [one.pieces[0].text for one in page.remarks[REMARKS_MAX].folded] == list(health.problems[REMARKS_MAX:])


def test_an_outage_is_named_once_by_its_most_informative_error() -> None:
    timeout = Seen([], "the cluster did not respond within 5 s", 90.0, is_outage=True)
    page = cluster_page(Seen(None, "the metadata store is silent", is_outage=True), timeout, timeout, timeout)
    [banner] = page.banners
    assert (banner.cause, page.remarks) == ("The metadata store is not responding.", [])
    assert "1 min 30 s old" in banner.time


def test_data_whose_refresh_is_late_shows_its_age() -> None:
    [late] = cluster_page(Seen(None), Seen([], age_s=90.0, is_overdue=True), NOT_YET, NOT_YET).remarks
    assert "from 1 min 30 s ago" in late.pieces[0].text


def test_a_crashed_broker_is_shown_first_although_the_cluster_is_healthy() -> None:
    down = (DownServer("broker", "b1", "host1:7650", datetime.now(UTC)),)
    page = cluster_page(Seen(ClusterHealth(True, 1, 3, 0, 0, (), down=down)), Seen([]), NOT_YET, NOT_YET)
    assert page.summary.startswith("1 server is down. ")
    assert [[cell.text for cell in row] for row in page.urgent[0].rows] == [["b1", "down", "-", "host1:7650", "-"]]


def test_the_bar_of_a_bookie_shows_how_full_its_disk_is() -> None:
    names = {"id": "b", "address": "", "http_address": "", "version": "", "rack": "", "state": "WRITABLE"}
    bookie = BookieDescription(
        **names, draining=False, copies=0, ledgers=1, bytes=25, disk_free_bytes=75, disk_total_bytes=100
    )
    [row] = bookies_section(Seen([bookie])).rows
    assert [cell.bar for cell in row if cell.bar] == [Bar(25.0, None)]
