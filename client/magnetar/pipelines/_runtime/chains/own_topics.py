"""Keeps a pipeline that was reset from reading its own former results.

After a reset, the steps publish their results again. A later step that reads such a topic as a stream would see each
result twice if it also started at the position of the reset. That step therefore starts after the former results.
"""

from contextlib import suppress

from magnetar.client import LATEST, AlreadyExists, Client, SubscriptionNotFound, TopicNotFound
from magnetar.client._tooling.admin import create_local_subscription
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._state.store import PIPELINE, RESET_FROM, PipelineState, generation_in, names_in
from magnetar.pipelines.pipeline import Pipeline

READS_RESULTS = "reads-results"
"""The key in the state of the last generation in which a step read the results of another step."""


async def skip_former_results(client: Client, pipeline: Pipeline, state: PipelineState, publishing: Publishing) -> None:
    """On the first start after a reset, moves the subscriptions to the ends of the streams that the pipeline writes.

    The caller must commit before it processes any row. Otherwise, the next start would skip new results too.
    """
    former, current = state.get_json(PIPELINE, READS_RESULTS), generation_in(state)
    if former == current or not pipeline._own_topics:
        return
    if former is not None or RESET_FROM in state.rows(PIPELINE):
        await publishing.publish_to_topics()
        await publishing.arrived()
        for topic in (one for one in pipeline._own_topics if one not in pipeline.tables):
            subscription = names_in(state, pipeline.name)[1]
            with suppress(TopicNotFound, AlreadyExists):  # The step that reads the topic may be new.
                await create_local_subscription(client, topic, subscription, LATEST)
            with suppress(TopicNotFound, SubscriptionNotFound):
                await client.admin.subscriptions.seek(topic, subscription, LATEST)
    state.update_json(PIPELINE, READS_RESULTS, current)
