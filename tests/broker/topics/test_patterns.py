"""Which topics a client is sent that watches patterns."""

from magnetar.broker.topics.patterns import TOPICS_MAX, MatchingTopics, News
from magnetar.wire.topic_patterns import TopicPatterns


def matching(*patterns: str) -> MatchingTopics:
    return MatchingTopics(TopicPatterns(f"t/n/{pattern}" for pattern in patterns))


def test_the_first_answer_has_all_and_later_ones_what_changed() -> None:
    topics = matching("a*")
    topics.listed({"t/n/a1": 5, "t/n/b": 6})
    assert topics.take_news() == News({"t/n/a1": 5}, [], 0)
    assert topics.take_news() is None
    topics.changed("t/n/a2", 7)
    topics.changed("t/n/b", None)
    assert topics.take_news() == News({"t/n/a2": 7}, [], 0)
    topics.changed("t/n/a1", None)
    assert topics.take_news() == News({}, ["t/n/a1"], 0)


def test_a_topic_that_was_created_again_is_reported_even_if_its_deletion_was_missed() -> None:
    topics = matching("a")
    topics.listed({"t/n/a": 5})
    topics.take_news()
    topics.changed("t/n/a", None)
    topics.changed("t/n/a", 9)
    assert topics.take_news() == News({"t/n/a": 9}, [], 0)


def test_one_topic_too_many_takes_none_away_and_comes_when_there_is_room() -> None:
    topics = matching("*")
    topics.listed({f"t/n/{number:04}": number for number in range(1, TOPICS_MAX + 1)})
    assert topics.take_news() is not None
    topics.changed("t/n/0000", TOPICS_MAX + 1)
    assert topics.take_news() == News({}, [], 1)
    topics.changed("t/n/0005", None)
    assert topics.take_news() == News({"t/n/0000": TOPICS_MAX + 1}, ["t/n/0005"], 0)
