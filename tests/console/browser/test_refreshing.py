"""A page is current or says in view that it is not, and a refresh leaves the user's place alone."""

import pytest

from testing.console_browser import PHONE, is_in_view, path_of, racks_with_console, wait_for_figure


def test_a_refresh_keeps_the_selection_the_focus_and_the_scroll_position(client, page):
    client.admin.topics.create("growing")
    client.admin.subscriptions.create("growing", "slow", type="queue")
    page.set_viewport_size(PHONE)
    page.goto(path_of("growing", "slow"))
    wait_for_figure(page, "messages in backlog", "0")
    page.locator(".terminal code").click()
    shown = page.evaluate_handle("[...document.querySelectorAll('h2')].find(h => h.getBoundingClientRect().top > 80)")
    place = "heading => [getSelection().toString(), heading.getBoundingClientRect().top, scrollY]"
    before = shown.evaluate(place)
    assert (before[0].strip(), page.evaluate("scrollY > 0")) == ("magnetar subscriptions describe growing slow", True)
    with client.producer("growing") as producer:
        producer.send_many([b"x"] * 160)
    wait_for_figure(page, "messages in backlog", "160")
    page.get_by_text("no consumer", exact=False).first.wait_for()
    selection, top, scrolled = shown.evaluate(place)
    assert selection == before[0]
    assert scrolled == before[2] or top == pytest.approx(before[1], abs=1), "it moves only to follow what is in view"


def test_a_refresh_keeps_a_half_typed_filter_and_the_focus_on_a_row_that_moves(client, page):
    client.admin.topics.create("rows")
    client.admin.subscriptions.create("rows", "m")
    page.goto(path_of("rows"))
    page.get_by_role("link", name="m", exact=True).focus()
    other = page.context.new_page()
    other.goto("/groups?q=rows")
    other.get_by_role("link", name="m", exact=True).wait_for()
    other.get_by_label("name or topic").press_sequentially("ab")
    typed = other.get_by_label("name or topic").input_value()
    client.admin.subscriptions.create("rows", "a")
    with client.producer("rows") as producer:
        producer.send_many([b"x"] * 77)
    page.get_by_role("link", name="a", exact=True).wait_for()
    other.get_by_role("cell", name="77").first.wait_for()
    assert page.evaluate("document.activeElement.textContent") == "m"
    assert other.evaluate("[document.activeElement.value, document.activeElement.selectionStart]")[0] == typed


def test_a_pause_and_a_page_that_does_not_refresh_are_marked(client, page):
    client.admin.topics.create("still")
    page.clock.install()
    page.goto(path_of("still"))
    page.keyboard.press("p")
    assert "Updates are paused" in page.locator("#stale").inner_text()
    page.goto(path_of("still") + "/messages")
    assert page.locator("#stale").is_hidden()
    page.clock.fast_forward("02:00")
    page.locator("#stale", has_text="It does not refresh").wait_for()


def test_an_outage_is_marked_in_view_on_a_phone_whatever_is_selected(page, tmp_path):
    page.expected_complaints.append("net::ERR_")
    page.set_viewport_size(PHONE)
    with racks_with_console(tmp_path, response_s=2.0) as (cluster, console):
        page.goto(f"{console}/storage")
        page.get_by_role("link", name="bookie2").wait_for()
        page.locator(".terminal code").click()
        address, stale = cluster.broker.address, page.locator("#stale")
        for broker in list(cluster.brokers):
            cluster.brokers.remove(broker)
            cluster.run(broker.stop())
        stale.get_by_text("The cluster is not responding. This page shows data from").wait_for()
        assert (is_in_view(stale), page.evaluate("scrollY > 800")) == (True, True)
        assert "status=" not in page.locator("main").inner_text()
        assert "bookies list" in page.evaluate("getSelection().toString()")
        cluster.run(cluster.add_broker("broker0", listen=address))
        stale.wait_for(state="hidden")
        cluster.console.stop()
        stale.get_by_text("The console is not responding").wait_for()
        assert is_in_view(stale)


def test_the_open_page_of_a_deleted_topic_offers_only_to_restore_it(client, page):
    client.admin.topics.create("doomed")
    page.goto(path_of("doomed"))
    page.get_by_role("link", name="Split").wait_for()
    client.admin.topics.delete("doomed")
    page.get_by_role("link", name="Undo the deletion").wait_for()
    assert page.locator("main a").all_inner_texts() == ["Undo the deletion", "All topics"]
    assert "create" not in page.locator("main").inner_text()
    page.goto(path_of("doomed") + "/messages")
    assert "the Undo page can restore it" in page.locator("li.bad").inner_text()


def test_the_delivery_status_shows_no_backticks(client, page):
    client.admin.topics.create("quoted")
    client.admin.subscriptions.create("quoted", "s", type="queue")
    with client.producer("quoted") as producer:
        producer.send(b"x")
    client.admin.subscriptions.pause("quoted", "s")
    with client.queue_consumer("quoted", subscription="t") as consumer, client.producer("quoted") as producer:
        producer.send(b"y")
        consumer.receive(timeout=30)
        for name in ("s", "t"):
            page.goto(path_of("quoted", name))
            status = page.locator("section", has_text="Delivery status")
            status.locator("li").first.wait_for()
            assert "`" not in status.inner_text()
