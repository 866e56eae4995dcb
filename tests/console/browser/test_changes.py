"""A change does what its preview showed, can be undone by someone else, and dead letters are one click away."""

import pytest

from magnetar.client import DeadLetter
from testing.console_browser import PHONE, column, follow, is_in_view, path_of, press, submit, wait_for_figure


def create(client, topic, messages):
    client.admin.topics.create(topic)
    client.admin.subscriptions.create(topic, "ship", type="queue")
    send(client, topic, range(messages))


def send(client, topic, numbers):
    with client.producer(topic) as producer:
        producer.send_many([b"%d" % number for number in numbers])


def consume(client, topic, count):
    with client.queue_consumer(topic, subscription="ship") as consumer:
        messages = [consumer.receive(timeout=30) for _ in range(count)]
        for message in messages:
            consumer.ack(message)
    return sorted(int(one.payload) for one in messages)


def backlog(client, topic):
    return client.admin.subscriptions.describe(topic, "ship").backlog_messages


def undo_from_the_list(page, topic, change):
    page.goto(f"/undo?q={topic}")
    with page.expect_event("load"):
        page.locator("tr", has_text=change).first.get_by_role("link", name="Undo").click()


@pytest.mark.parametrize(
    "window", [pytest.param({"width": 1280, "height": 720}, marks=pytest.mark.long), PHONE], ids=["desktop", "phone"]
)
def test_the_preview_of_a_policy_and_its_button_are_in_view(client, page, window):
    create(client, topic := f"kept{window['width']}", 0)
    page.set_viewport_size(window)
    page.goto(path_of(topic) + "/change/policy")
    submit(page, "Preview", retention="30d")
    assert is_in_view(page.get_by_text("This would be the new policy"))
    assert is_in_view(page.get_by_role("button", name="Save policy"))
    client.admin.topics.policy(topic, retention="90d")
    press(page, "Save policy")
    assert is_in_view(page.get_by_text("Nothing was changed, because the preview was out of date"))
    assert column(page, "former value") == ["90d"]
    press(page, "Save policy")
    page.get_by_text("The policy was changed").wait_for()


@pytest.mark.parametrize(
    ("change", "fields", "button"),
    [("skip", {"count": "50"}, "Skip 5 messages"), ("move", {"to": "latest"}, "Move subscription")],
)
def test_messages_that_arrive_after_a_preview_are_not_skipped(client, page, change, fields, button):
    create(client, topic := f"late-{change}", 5)
    page.goto(f"{path_of(topic, 'ship')}/change/{change}")
    submit(page, "Preview", **fields)
    send(client, topic, [5, 6])
    press(page, button)
    assert (backlog(client, topic), consume(client, topic, 2)) == (2, [5, 6])


def test_a_split_into_no_parts_is_refused(client, page):
    create(client, "whole", 0)
    page.goto(path_of("whole") + "/change/split")
    submit(page, "Preview", parts="0")
    assert "parts must be at least 2" in page.locator("li.bad").inner_text()


def test_a_deletion_names_the_clients_keeps_its_undo_link_and_is_undone_with_its_retention(client, page):
    create(client, "precious", 3)
    client.admin.topics.policy("precious", retention="7d", ttl="200s")
    with client.queue_consumer("precious", subscription="ship") as consumer:
        consumer.receive(timeout=30)
        page.goto(path_of("precious") + "/change/delete")
        assert "1 consumer of ship" in page.locator("#preview").inner_text()
    submit(page, "Delete topic", typed="precious")
    page.reload()
    page.get_by_text("The form was submitted twice").wait_for()
    assert page.get_by_role("link", name="Undo this change").is_visible()
    undo_from_the_list(page, "precious", "the topic was deleted")
    assert "so they are left out: ttl;" in page.locator("#preview").inner_text()
    press(page, "Restore topic")
    page.get_by_text("precious was created with 3 messages").or_(page.get_by_text("is being restored")).wait_for()
    page.goto("/undo?q=precious")
    page.get_by_text("No name matches the filter").wait_for()
    policy = client.admin.topics.policy("precious")
    assert (policy.retention.days, policy.ttl.seconds, consume(client, "precious", 3)) == (7, 0, [0, 1, 2])


@pytest.mark.parametrize("time", ["", "0 minutes ago", pytest.param("now", marks=pytest.mark.long)])
def test_a_deleted_topic_is_restored_without_knowing_when_it_was_deleted(client, page, time):
    create(client, topic := f"lost{len(time)}", 2)
    client.admin.topics.delete(topic)
    page.goto("/topics/change/restore")
    submit(page, "Preview", topic=topic, at=time)
    assert f"{topic} would be created with 2 messages" in page.locator("#preview").inner_text()


def test_two_skips_are_undone_later_and_no_message_is_repeated(client, page):
    create(client, "skipped", 12)
    for copy, numbers in [("skipped-ship-restored", [0, 1, 2]), ("skipped-ship-restored-2", [3, 4, 5])]:
        client.admin.subscriptions.skip("skipped", "ship", count=3)
        page.goto("/undo?q=skipped")
        page.locator("tbody tr").nth(numbers[0] // 3).wait_for()
        undo_from_the_list(page, "skipped", "ship skipped messages")
        assert f"The new topic {copy} would be created with the 3 messages" in page.locator("#preview").inner_text()
        press(page, "Restore subscription")
        page.goto(path_of(copy, "ship"))
        wait_for_figure(page, "messages in backlog", "3")
        assert consume(client, copy, 3) == numbers
    undo_from_the_list(page, "skipped", "ship skipped messages")
    assert "this has already been undone" in page.locator("li.bad").inner_text()
    assert consume(client, "skipped", 6) == list(range(6, 12))


def fail(client, topic, subscription, reasons, dead_topic=None):
    policy = DeadLetter(after=1, topic=dead_topic)
    with client.queue_consumer(topic, subscription=subscription, dead_letter=policy) as consumer:
        for reason in reasons:
            consumer.dead_letter(consumer.receive(timeout=30), reason)


def test_dead_letters_are_counted_listed_and_sent_back_from_their_subscription(client, page):
    create(client, "failing", 3)
    fail(client, "failing", "ship", ["no address", "no address", "too heavy"])
    page.goto(path_of("failing", "ship"))
    wait_for_figure(page, "dead letters", "3")
    assert (column(page, "reason"), column(page, "letters")) == (["no address", "too heavy"], ["2", "1"])
    follow(page, "Republish dead letters")
    assert page.get_by_role("button", name="Republish 3 dead letters").is_visible()
    submit(page, "Preview", count="0")
    assert "count must be at least 1" in page.locator("li.bad").inner_text()
    submit(page, "Preview", count="", to="nowhere")
    assert "the topic nowhere does not exist" in page.locator("li.bad").inner_text()
    submit(page, "Preview", to="", reason="heavy")
    press(page, "Republish 1 dead letter")
    assert consume(client, "failing", 1) == [2]
    page.goto(path_of("failing.ship.dead", "redrive"))
    page.get_by_role("link", name="Republish dead letters").wait_for()
    follow(page, "List dead letters")
    assert column(page, "reason") == ["too heavy", "no address", "no address"]
    assert column(page, "state") == ["republished or skipped", "waiting", "waiting"]


def test_a_shared_dead_letter_topic_returns_only_the_letters_of_the_subscription(client, page):
    for topic in ("left", "right"):
        create(client, topic, 2)
        fail(client, topic, "ship", [topic] * 2, "graveyard")
    page.goto(path_of("right", "ship"))
    wait_for_figure(page, "dead letters", "2")
    follow(page, "Republish dead letters")
    press(page, "Republish 2 dead letters")
    assert (backlog(client, "left"), consume(client, "right", 2)) == (0, [0, 1])
