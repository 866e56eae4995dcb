"""The long-lived cluster test notices when retention is late, and only then."""

import pytest
from soak.ledger_ages import LedgerAges
from soak.records import divide

from magnetar.client import connect
from magnetar.managed_log.trimming import Trimmer
from testing.broker_fixtures import cluster  # noqa: F401
from testing.broker_world import KEYSPACE, Cluster


def test_a_number_of_ledgers_that_swings_is_no_problem() -> None:
    ages, closed = LedgerAges(600, 200), {}
    for minute in range(60):
        closed |= {(minute, n): minute for n in range(100 if minute // 15 % 2 else 1)}
        closed = {ledger: at for ledger, at in closed.items() if minute - at <= 11}
        assert ages.problem(closed, 0, 60 * minute, 60 * minute + 5) is None
    assert ages.deleted > 1000


def test_one_ledger_that_stays_is_reported() -> None:
    ages = LedgerAges(600, 200)
    problems = [ages.problem([7, 100 + minute], 0, 60 * minute, 60 * minute) for minute in range(17)]
    assert problems == [None] * 16 + ["1 ledgers have been closed for more than 900 s, such as ledger 7"]


def test_old_messages_in_a_new_ledger_are_reported() -> None:
    assert LedgerAges(600, 200).problem([1], 1000, 2101, 2102) == "the oldest message is 1101 s old"


@pytest.mark.parametrize("trims", [True, False])
async def test_the_check_fails_if_trimming_is_off(
    cluster: Cluster,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    trims: bool,
) -> None:
    if not trims:
        monkeypatch.setattr(Trimmer, "may_trim", False)
    ages = LedgerAges(600, 200)

    async def after(ahead_s: int) -> tuple[int, str | None]:
        """Runs a new broker at that time. It publishes, trims, and closes its segment when it stops."""
        cluster.ahead_us = ahead_s * 1_000_000
        broker = await cluster.start_broker(default_retention_s=1)
        async with connect(f"127.0.0.1:{broker.port}") as client, client.producer("many0") as producer:
            await client.admin.topics.policy("many0", retention=600)
            await producer.send(b"message")
            await broker.served.trim()
        cluster.brokers.remove(broker)
        await broker.stop()
        records, now_s = divide(KEYSPACE, (await cluster.store.range(KEYSPACE.root)).items), cluster.now_us() / 1e6
        assert records.series["keys LEDGER"] == records.series["keys INDEX"] == 0
        return len(records.aged), ages.problem(records.aged, records.first_time_us / 1e6, now_s, now_s)

    assert [await after(0), await after(1)] == [(1, None), (2, None)]
    count, problem = await after(800)
    assert (count, problem) == (2 if trims else 3, None)
    if not trims:
        assert "2 ledgers have been closed for more than 900 s" in (await after(1000))[1]
