"""A subscription's page finds its dead letters in topics with chosen names, or says where it has not looked."""

import pytest

from magnetar.client import MessageId
from magnetar.console.data.query_cache import Seen
from magnetar.console.data.waiting_letters import Letter, WaitingLetters, named_topics
from magnetar.console.http.permissions import Permissions
from magnetar.console.views.dead_letters import with_dead_letters
from magnetar.console.widgets.page import Page

TOPIC = "public/default/shop.orders"


@pytest.mark.parametrize("name", ["dlq-shop.orders", "shop.orders.dead", "failed-ship"])
def test_a_topic_that_is_named_after_the_subscription_or_its_topic_is_searched_first(name):
    others = [f"public/default/dlq-{number}" for number in range(20)]
    found = named_topics(TOPIC, "ship", [*others, f"{TOPIC}.ship.dead", f"{TOPIC}.bill.dead", f"public/default/{name}"])
    assert found == [f"public/default/{name}", *others]


def test_a_page_without_dead_letters_says_what_was_not_searched():
    shared = WaitingLetters("public/default/dlq", 3, oldest=[Letter(MessageId(1, 0), TOPIC, "bill", "no card")])
    page = with_dead_letters(Page("ship"), (TOPIC, "ship"), [Seen(shared)], Permissions(), unsearched_topics=4)
    assert [piece.text for one in page.remarks for piece in one.pieces] == [
        "Not searched for dead letters: the newest 2 letters in dlq, 4 other dead letter topics."
    ]
