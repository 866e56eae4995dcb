"""Who has which right, by the grants that exist."""

import pytest

from magnetar.auth.grants import (
    allowing,
    checked_principal,
    checked_subscriptions,
    checked_topics,
    common_namespace,
    denial_message,
    is_locked_out,
    topics_cover,
)
from magnetar.metadata.model.access_records import Action, GrantRecord
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.node.authorization import ANONYMOUS, Resource, Rule
from magnetar.wire.names import InvalidName


def grant(topics: str, *actions: Action, subscriptions: str = "*") -> GrantRecord:
    return GrantRecord("token:a", topics, frozenset(actions), subscriptions)


@pytest.mark.parametrize(
    ("pattern", "topics", "covers"),
    [
        ("a/b/c", "a/b/c", True),
        ("a/b/c", "a/b/cd", False),
        ("a/b/c*", "a/b/cd", True),
        ("a/*/*", "a/b/c", True),
        ("a/*/*", "ab/b/c", False),
        ("a*/b/c", "ab/b/c", True),
        # Patterns in patterns: an administrator gives no more than he has.
        ("a/b/in-*", "a/b/in-x*", True),
        ("a/b/in-*", "a/b/in*", False),
        ("a/b/in-*", "a/b/*", False),
        ("a/b/*", "a/*/*", False),
        ("a/b/c", "a/b/c*", False),
        ("a/b/*", "junk", False),
    ],
)
def test_a_pattern_covers_what_begins_as_its_parts(pattern: str, topics: str, covers: bool) -> None:
    assert topics_cover(pattern, topics) is covers


@pytest.mark.parametrize(
    ("topics", "common"),
    [
        (["a/b/c", "a/b/*"], "a/b"),
        (["a/b/c", "a/d/c"], "a"),
        (["a/b*/c"], "a"),
        (["a/b/c", "d/b/c"], ""),
        (["a*/b/c"], ""),
        (["a/b/c", "*/*/*"], ""),
        ([], ""),
    ],
)
def test_grants_may_have_a_namespace_in_common(topics: list[str], common: str) -> None:
    assert common_namespace(map(grant, topics)) == common


def test_grants_add_up_and_none_allows_nothing() -> None:
    held = [grant("a/b/c", Action.PRODUCE), grant("a/b/c", Action.CONSUME, subscriptions="s-*")]
    assert allowing(held, Rule.PRODUCE, Resource("a/b/c")) is held[0]
    assert allowing(held, Rule.CONSUME, Resource("a/b/c", "s-1")) is held[1]
    assert allowing(held, Rule.CONSUME, Resource("a/b/c", "t")) is None
    assert allowing(held, Rule.ADMIN, Resource("a/b/c")) is None
    assert allowing(held, Rule.PRODUCE, None) is held[0]
    assert allowing([], Rule.TOPIC, None) is None


def test_who_administers_a_topic_may_use_all_its_subscriptions() -> None:
    held = [grant("a/b/c", Action.ADMIN, Action.CONSUME, subscriptions="s")]
    assert allowing(held, Rule.CONSUME, Resource("a/b/c", "t")) is held[0]


def test_the_operator_of_a_cluster_reads_no_message() -> None:
    held = [grant("*/*/*", Action.OPERATE)]
    assert allowing(held, Rule.OPERATE, None)
    assert allowing(held, Rule.DESCRIBE, Resource("a/b/c"))
    assert allowing(held, Rule.GRANTS, Resource("a/b/c"))
    for rule in (Rule.PRODUCE, Rule.CONSUME, Rule.ADMIN, Rule.TOPIC):
        assert allowing(held, rule, Resource("a/b/c")) is None


def test_a_schedule_has_the_rights_of_its_topic_and_a_dead_letter_topic_its_own() -> None:
    held = [grant("a/b/c", Action.PRODUCE)]
    assert allowing(held, Rule.PRODUCE, Resource("a/b/c.later"))
    assert allowing(held, Rule.PRODUCE, Resource("a/b/c.s.dead")) is None


def test_a_namespace_needs_a_grant_for_all_its_topics() -> None:
    assert allowing([grant("a/b/*", Action.ADMIN)], Rule.ADMIN, Resource("a/b/*"))
    assert allowing([grant("a/b/c*", Action.ADMIN)], Rule.ADMIN, Resource("a/b/*")) is None


def test_a_topic_without_a_namespace_is_in_the_usual_one() -> None:
    assert checked_topics("orders") == "public/default/orders"
    assert checked_topics("*") == "public/default/*"
    assert checked_subscriptions("") == "*"


@pytest.mark.parametrize(
    "text", ["", "a/b", "a/b/c/d", "a/*b/c", "a/b/**", "a//c", "/b/c", "a/b/c d", "a/b/.c", "a/b/c?"]
)
def test_what_no_topic_can_match_is_refused(text: str) -> None:
    with pytest.raises(InvalidName, match="each part may end in"):
        checked_topics(text)


@pytest.mark.parametrize("text", ["", "ann", "token:", "operator:ann", "broker", "user:a\nb", "token:" + "a" * 300])
def test_only_callers_that_need_grants_get_them(text: str) -> None:
    with pytest.raises(InvalidName, match="invalid principal: use token:NAME"):
        checked_principal(text)


@pytest.mark.parametrize(
    ("operators", "broker", "is_out"),
    [
        (["token:a"], BrokerRegistration("b", "h:1"), True),
        (["token:a"], BrokerRegistration("b", "h:1", tls_address="h:2"), False),
        ([], BrokerRegistration("b", "h:1", tls_address="h:2"), True),
        ([ANONYMOUS], BrokerRegistration("b", "h:1"), False),
        ([], BrokerRegistration("b", "h:1", internal_address="h:3"), False),
    ],
)
def test_a_cluster_without_an_administrator_is_noticed(
    operators: list[str], broker: BrokerRegistration, is_out: bool
) -> None:
    assert is_locked_out(operators, [broker]) is is_out


@pytest.mark.parametrize(
    ("rule", "command"),
    [
        (Rule.CONSUME, "grant token:a consume a/b/c"),
        (
            Rule.TOPIC,
            "grant token:a produce a/b/c` or `magnetar access grant token:a consume a/b/c",
        ),  # Which one is needed is not known yet.
        (Rule.OPERATE, "grant token:a operate '*/*/*'"),
    ],
)
def test_a_refusal_has_the_command_that_gives_the_right(rule: Rule, command: str) -> None:
    assert f"`magnetar access {command}`" in denial_message("token:a", rule, Resource("a/b/c"))


def test_the_advice_for_a_schedule_names_the_topic_whose_grants_cover_it():
    advice = denial_message("token:shop", Rule.CONSUME, Resource("public/default/reminders.later", "schedule"))
    assert "grant token:shop consume public/default/reminders`" in advice


@pytest.mark.parametrize(
    ("resource", "pattern"),
    [(None, "TENANT/NAMESPACE/*"), (Resource("shop/eu/*"), "shop/eu/*"), (Resource("shop/eu/orders"), "shop/eu/*")],
)
def test_the_remedy_for_a_peer_covers_the_namespace_and_is_quoted(resource: Resource | None, pattern: str) -> None:
    assert f"grant token:east replicate '{pattern}'`" in denial_message("token:east", Rule.REPLICATE, resource)
