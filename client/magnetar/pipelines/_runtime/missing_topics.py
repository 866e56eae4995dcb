"""Waits for input topics that do not exist and that the pipeline must not create.

A pipeline creates the topics that it declares, as any consumer does. A name that occurs only in the text of a query may
be a typing error or a misspelled alias, so the pipeline waits until another program creates that topic. The wait delays
no result, because the pipeline needs the topic's first row anyway to infer its columns.
"""

from contextlib import suppress

from magnetar.client import EARLIEST, AlreadyExists, Client, SubscriptionNotFound, TopicNotFound
from magnetar.client._tooling.admin import create_local_subscription
from magnetar.client._tooling.schemas import newest_schema
from magnetar.pipelines._state.store import COLUMNS, PIPELINE, PipelineState, names_in, topics_in
from magnetar.pipelines.pipeline import Pipeline

AWAITED = "awaited"
"""The key in the state that lists the input topics that did not exist.

All rows of such a topic are newer than the pipeline, so it is read from its beginning, whatever `--from` says.
"""


async def find_missing_topics(client: Client, pipeline: Pipeline, state: PipelineState) -> list[str]:
    """Returns the topics to wait for, and records them in the state. Subscribes to those that have appeared."""
    subscription, awaited, missing = names_in(state, pipeline.name)[1], topics_in(state, AWAITED), []
    unknown = [topic for topic in pipeline._undeclared_topics if topic not in state.rows(COLUMNS)]
    for topic in pipeline.topics:
        try:
            with suppress(AlreadyExists, SubscriptionNotFound):
                if topic in awaited:
                    await create_local_subscription(client, topic, subscription, EARLIEST)
                elif topic in unknown:
                    await client.admin.subscriptions.describe(topic, subscription)
        except TopicNotFound:
            if topic in unknown and await newest_schema(client, topic) is None:
                missing.append(topic)
    state.update_json(PIPELINE, AWAITED, missing or None)
    return missing
