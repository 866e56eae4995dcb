"""Which topics a consumer of several reads, and where it begins in them."""

from magnetar.client._consumer.topic_selection import FoundTopic, WantedTopics


def test_a_topic_that_is_newer_than_the_group_begins_at_its_first_message() -> None:
    wanted = WantedTopics([])
    assert wanted.listed({"old": 5, "new": 9}, oldest_subscription=7) == (
        [],
        [FoundTopic("old", False), FoundTopic("new", True)],
    )


def test_replicas_that_start_for_the_first_time_begin_all_topics_where_they_say() -> None:
    """The first one has subscribed to one topic already, and not yet to the other."""
    wanted = WantedTopics([])
    assert wanted.listed({"a": 5, "b": 6}, oldest_subscription=8) == (
        [],
        [FoundTopic("a", False), FoundTopic("b", False)],
    )
    assert WantedTopics([]).listed({"a": 5}, oldest_subscription=0) == ([], [FoundTopic("a", False)])


def test_a_topic_that_appears_begins_at_its_first_message_also_without_any_subscription() -> None:
    wanted = WantedTopics([])
    wanted.listed({}, 0)
    assert wanted.changed({"a": 5}, []) == ([], [FoundTopic("a", True)])


def test_a_topic_that_was_created_again_is_another_one() -> None:
    wanted = WantedTopics([])
    wanted.listed({"a": 5}, 0)
    assert wanted.changed({"a": 8}, []) == (["a"], [FoundTopic("a", True)])
    assert wanted.changed({}, ["a"]) == (["a"], [])
    assert wanted.changed({"a": 9}, []) == ([], [FoundTopic("a", True)])


def test_another_broker_reports_all_again_and_may_know_less() -> None:
    wanted = WantedTopics([])
    wanted.listed({"a": 5, "b": 6}, 0)
    wanted.changed({"b": 9}, [])
    assert wanted.listed({"b": 6, "c": 10}, 0) == (["a"], [FoundTopic("c", True)])


def test_a_name_is_read_without_a_report_and_again_after_it_was_created_again() -> None:
    wanted = WantedTopics(["a"])
    assert wanted.listed({"a": 5}, 4) == ([], [])
    assert wanted.changed({}, ["a"]) == (["a"], [])
    assert wanted.changed({"a": 7}, []) == ([], [FoundTopic("a", True)])
