"""Finds the newest dead letters of a pipeline."""

from dataclasses import dataclass
from typing import NamedTuple

from magnetar.client import Client, InvalidArgument, TopicNotFound
from magnetar.console.data.filter import Filter
from magnetar.console.data.search import FoundMessage
from magnetar.console.data.search_task import Searches, TooBusy
from magnetar.pipelines import Pipeline

SHOWN_MAX = 10


class DeadLetter(NamedTuple):
    topic: str
    message: FoundMessage


@dataclass(frozen=True, slots=True)
class DeadLetters:
    """The newest dead letters of one input topic. `problem` says why some may be missing."""

    newest: tuple[DeadLetter, ...] = ()
    problem: str = ""


async def newest_dead_letters(client: Client, searches: Searches, pipeline: str, topic: str) -> DeadLetters:
    """Returns the dead letters that a pipeline made from the rows of an input topic. Raises MagnetarError."""
    try:
        described = await client.admin.topics.describe(Pipeline(pipeline).dead_letters_of(topic), open_only=True)
    except TopicNotFound, InvalidArgument:  # No row was rejected, or the names are too long for such a topic.
        return DeadLetters()
    try:
        result = await searches.run(described, "latest", "", Filter())
    except TooBusy:
        return DeadLetters(problem="too many searches are running")
    found = sorted(result.search.found, key=lambda one: (one.time, one.offset), reverse=True)
    return DeadLetters(tuple(DeadLetter(described.topic, one) for one in found[:SHOWN_MAX]), result.problem)
