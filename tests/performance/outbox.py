"""Compares the rate of an outbox's relay with the rate at which PostgreSQL commits rows. The goal is half, or more.

    python tests/performance/outbox.py --seconds 10

Several processes commit one message in each transaction, with fsync. The relay then publishes that backlog to a
standalone server in another process. This is done with many keys, and with a single key, whose order the relay keeps.
"""

import argparse
import multiprocessing
import sys
import time
from functools import partial
from pathlib import Path

import psycopg
from pydantic import BaseModel

sys.path.insert(0, str(Path(__file__).parents[1]))

from magnetar.client.sync import connect
from magnetar.client.testing import standalone
from magnetar.integrations.outbox import Outbox, Relay, create_table
from testing.postgres_server import postgres_server

GOAL = 0.5


class Order(BaseModel):
    id: int
    note: str


def commit_orders(dsn: str, keys: int, seconds: float, _writer: int) -> int:
    orders, count = Outbox(f"orders-{keys}", schema=Order), 0
    with psycopg.connect(dsn) as connection:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            orders.send(connection, Order(id=count, note="x" * 200), key=str(count % keys))
            connection.commit()
            count += 1
    return count


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--writers", type=int, default=8)
    options, ratios = parser.parse_args(), []
    with (
        multiprocessing.Pool(options.writers) as writers,  # It forks, and so must precede the client.
        postgres_server(options="-c fsync=on") as postgres,
        standalone() as address,
        connect(address) as client,
    ):
        create_table(postgres.dsn)
        print(f"{'keys':>6} {'rows':>8} {'commits/s':>10} {'relayed/s':>10} {'ratio':>6}")
        for keys in (1000, 1):
            work = partial(commit_orders, postgres.dsn, keys, options.seconds)
            rows = sum(writers.map(work, range(options.writers), chunksize=1))
            began = time.monotonic()
            assert Relay(postgres.dsn, client).run(wait=False) == rows
            commits, relayed = rows / options.seconds, rows / (time.monotonic() - began)
            ratios.append(relayed / commits)
            print(f"{keys:>6} {rows:>8} {commits:>10.0f} {relayed:>10.0f} {ratios[-1]:>6.2f}")
    print(f"the goal of {GOAL} is {'met' if min(ratios) >= GOAL else 'missed'}")
    return int(min(ratios) < GOAL)


if __name__ == "__main__":
    sys.exit(main())
