"""Runs a pipeline from a notebook or a script."""

import sys
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from magnetar.client._tooling.connections import asyncio_client_of, portal_of
from magnetar.client.positions import Position, parsed_position
from magnetar.pipelines._adhoc.clients import blocking_client
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines.pipeline import Pipeline

if TYPE_CHECKING:
    from magnetar.client import sync
    from magnetar.client.app import SharedClient


def run_pipeline(
    pipeline: Pipeline,
    *,
    start: Position | None = None,
    close_windows: bool = False,
    rebuild: Sequence[str] = (),
    no_rebuild: Sequence[str] = (),
    drop: Sequence[str] = (),
    client: "sync.Client | SharedClient | None" = None,
) -> int:
    """Processes the stored rows and returns, as `magnetar run --no-wait` does. Notices go to standard error.

    Example:
        run_pipeline(pipeline)
        totals = read_table("totals")

    Args:
        pipeline: The pipeline, which resumes where its last run stopped.
        start: Where the first run starts, as with `--from`.
        close_windows: Whether to close the open windows at the end of the input.
        rebuild: The steps whose results are computed again.
        no_rebuild: The steps whose edits apply only to new rows.
        drop: The steps and topics whose state is deleted.
        client: See `read_table`.

    Returns:
        The number of rows that this run has processed.

    Raises:
        InvalidArgument: The pipeline does not fit its input or its stored state.
        OperationRefused: Another instance of the pipeline keeps running.
        MagnetarError: A step failed.
    """
    rebuild, no_rebuild, drop = ([one] if isinstance(one, str) else one for one in (rebuild, no_rebuild, drop))
    with blocking_client(client) as opened:
        run = PipelineRun(
            asyncio_client_of(opened),
            pipeline,
            start=None if start is None else parsed_position(start),
            wait=False,
            close_windows=close_windows,
            rebuild=rebuild,
            no_rebuild=no_rebuild,
            drop=drop,
            report=partial(print, file=sys.stderr),
        )
        portal_of(opened).run(run.run())
    return run.rows
