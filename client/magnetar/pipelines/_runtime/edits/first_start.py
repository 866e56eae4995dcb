"""Refuses a start whose results would be incomplete or repeated, unless the operator has chosen where it begins."""

from collections.abc import Iterable
from contextlib import suppress

from magnetar.client import EARLIEST, LATEST, Client, InvalidArgument, NotAuthorized, OperationRefused, TopicNotFound
from magnetar.client._tooling.consumers import is_geo_copy
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.compacted_topics import compacted, may_have_messages
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._runtime.upstream import upstream
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.outbox import last_number
from magnetar.pipelines._state.processed_rows import has_lost_beginning
from magnetar.pipelines._state.sink_tables import no_rebuild_options
from magnetar.pipelines._state.store import GEO_TERMS, PIPELINE, RESET_FROM, PipelineState, repeats_rows, topics_in
from magnetar.pipelines.pipeline import Pipeline

FIRST_TERM_MAX = 2
"""A namespace that has a higher term has had another primary."""


async def check_beginnings(client: Client, pipeline: Pipeline, state: PipelineState, options: RunOptions) -> None:
    """Raises InvalidArgument if a table or a step that combines rows would lack the first rows of a new input."""
    combined = [topic for step in pipeline.steps if _combines_rows(step) for topic in step.topics]
    new = upstream(pipeline, [*combined, *pipeline.tables]) - {*pipeline._own_topics, *topics_in(state)}
    for topic in sorted(new) if options.start is None else ():
        with suppress(NotAuthorized, TopicNotFound):
            if await has_lost_beginning(client, topic, (await client.admin.topics.describe(topic)).shards):
                raise InvalidArgument(
                    f"the first messages of {topic} were deleted, so totals and tables would lack their rows: to use "
                    "the remaining ones, pass --from earliest"
                )


async def check_reset(client: Client, pipeline: Pipeline, state: PipelineState, options: RunOptions) -> None:
    """Raises InvalidArgument if a reset would append results to a topic that has them. `sink_tables.py` checks tables.

    Later steps skip the former results of the pipeline's own topics, and compaction replaces results with keys.
    """
    for step in _appending(pipeline, options) if repeats_rows(state) else ():
        if (topic := step.target) is None or topic in (*pipeline.sinks, *pipeline._own_topics):
            continue
        with suppress(TopicNotFound):
            has_results = last_number(state, topic) and await may_have_messages(client, topic)
            if has_results and not await compacted(client, [topic]):
                raise InvalidArgument(
                    f"after the reset, {topic} would have its results twice: write to a new topic, or publish them "
                    f"again with --no-rebuild {step.name}"
                )


async def check_other_cluster(client: Client, pipeline: Pipeline, state: PipelineState, options: RunOptions) -> None:
    """Raises InvalidArgument if the pipeline may have appended results for its unread rows in another cluster.

    The state is not replicated. It notes the term of each input's namespace while this cluster is its primary, so a
    later term shows that the other cluster was the primary in between.
    """
    appending = _appending(pipeline, options)
    inputs = upstream(pipeline, (topic for step in appending for topic in step.topics)) - {*pipeline._own_topics}
    is_first, is_replicated_from = not state.rows(PIPELINE), False
    for namespace in sorted(_namespaces(pipeline.topics)):
        with suppress(NotAuthorized, OperationRefused):
            geo, is_needed = await client.admin.geo.status(namespace, count=1), namespace in _namespaces(inputs)
            is_replicated_from |= is_needed and (geo.term > FIRST_TERM_MAX or geo.mode != "one-way")
            term = StateRow(b"%d" % geo.term)
            if geo.role != "primary" or (known := state.rows(GEO_TERMS).get(namespace)) == term:
                continue
            if known is not None and is_needed and RESET_FROM not in state.rows(PIPELINE):
                raise InvalidArgument(
                    f"{geo.peer} has been the primary of {namespace} since the pipeline last started in this cluster, "
                    f"so it may repeat results: if it ran there, run `magnetar pipelines reset {pipeline.name} --from` "
                    f"with the time at which it stopped, and otherwise pass {no_rebuild_options(appending)}"
                )
            state.put(GEO_TERMS, namespace, term)
    if is_first and options.start is None and (is_replicated_from or await _have_copies(client, inputs)):
        raise InvalidArgument(
            "the pipeline has no state in this cluster, but its input comes from another one, so it may repeat "
            "results: if it ran there, pass --from with the time at which it stopped, and otherwise --from earliest"
        )


async def _have_copies(client: Client, topics: Iterable[str]) -> bool:
    for topic in topics:
        with suppress(NotAuthorized, TopicNotFound):
            async with client.reader(topic, start=EARLIEST, stop=LATEST, create=False, prefetch=100) as reader:
                if any(is_geo_copy(one.batch) for one in await reader.receive_batch()):
                    return True
    return False


def _namespaces(topics: Iterable[str]) -> set[str]:
    return {topic.rpartition("/")[0] for topic in topics}


def _combines_rows(step: EachStep | SqlStep) -> bool:
    return step.takes_state if isinstance(step, EachStep) else step.combines_rows


def _appending(pipeline: Pipeline, options: RunOptions) -> list[EachStep | SqlStep]:
    """Returns the steps that repeat a result or an effect if they get a row again, unless the operator allows that."""
    keyed = {name for name, sink in pipeline.sinks.items() if sink.key is not None}
    steps = (step for step in pipeline.steps if step.target not in keyed and step.name not in options.no_rebuild)
    return [step for step in steps if not (isinstance(step, SqlStep) and step.is_changing)]
