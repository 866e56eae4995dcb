"""`magnetar bench`: measures the performance of a cluster and compares it with the limits of its machine.

Each subcommand has a module with its own options and its *load*, which is the workload that it measures. All
subcommands share these modules:

- `subcommand`: common options, and the steps of a command
- `target`: the cluster being measured
- `measuring`: warm-up, runs and their cost
- `limits`, `machine`: disk, gRPC and process measurements
- `report`: the result table

Loads are built from `payloads`, `topics`, `schedule`, `latencies`, `backlog` and `tail`.
"""

import typer

from magnetar.cli.bench.catch_up import catch_up
from magnetar.cli.bench.consume import consume
from magnetar.cli.bench.end_to_end import end_to_end
from magnetar.cli.bench.failover import failover
from magnetar.cli.bench.latency import latency
from magnetar.cli.bench.publish import publish
from magnetar.cli.bench.queue import queue

app = typer.Typer(no_args_is_help=True)


for _command in (publish, latency, consume, catch_up, end_to_end, queue, failover):
    app.command(_command.__name__.replace("_", "-"))(_command)
