"""The work for a new row does not grow with the number of earlier rows of its key, and its results stay right."""

import random
from bisect import bisect_left, bisect_right

import pytest

from magnetar.pipelines import Pipeline
from magnetar.pipelines._sql.running import planner, sorted_lists
from magnetar.pipelines._sql.running.keyed_state import Space, StepState
from magnetar.pipelines._sql.running.sorted_lists import SortedList
from magnetar.pipelines._state.store import RUNNING, PipelineState
from testing.running_queries import Reference, Run, generated_messages, pipeline_of

pytestmark = pytest.mark.slow

LAG = "SELECT n, price - lag(price) OVER (PARTITION BY lot ORDER BY n) AS rise FROM bids"
BY_LAND = "SELECT code, count(name) AS n FROM {} GROUP BY code"


def bids(numbers):
    return "bids", [(None, {"n": n, "lot": 1, "price": n % 97}) for n in numbers]


def users(numbers, score=0):
    return "users", [(str(n), {"name": str(n), "land": "DE", "age": n, "score": score}) for n in numbers]


def land(tax):
    return "lands", [("DE", {"code": "DE", "tax": tax})]


@pytest.mark.parametrize(
    ("query", "key", "history", "change"),
    [
        (LAG, "n", bids, bids([10**6])),
        (LAG.replace("lag", "sum"), "n", bids, bids([10**6])),
        (LAG, "n", lambda numbers: bids(2 * n for n in numbers), bids([101])),
        (
            "SELECT name, avg(age) OVER (PARTITION BY land ORDER BY age DESC ROWS 3 PRECEDING) FROM users",
            "name", users, ("users", [("7", None)]),
        ),
        ("SELECT name, sum(age) OVER (PARTITION BY land) FROM users", "name", users, users([7], score=1)),
        (BY_LAND.format("users JOIN lands ON land = code"), None, users, land(5)),
        (BY_LAND.format("(FROM (FROM users JOIN lands ON land = code))"), None, users, land(5)),
        (BY_LAND.format("lands LEFT JOIN users ON land = code"), None, users, users([10**6])),
    ],
    ids=["lag", "total", "late-row", "deletion", "unread-column", "join", "join-in-view", "outer-join"],
)  # fmt: skip
def test_ten_times_the_history_needs_at_most_half_as_many_rows_more(query, key, history, change, monkeypatch):
    def rows_used(count):
        run, used, get = Run(pipeline_of({"q": (query, key)})), [], Space.get
        for topic, messages in (land(0), history(range(count))):
            if topic in run.topics:
                run.handle(topic, messages)
        with monkeypatch.context() as patch:
            patch.setattr(Space, "get", lambda *given: used.append(1) or get(*given))
            run.handle(*change)
        return len(used)

    assert 0 < rows_used(3000) <= 1.5 * rows_used(300)


NEARBY = [
    "SELECT n, lag(price) OVER w, lead(who, 2) OVER w FROM bids WINDOW w AS (PARTITION BY lot > 0 ORDER BY price, n)",
    "SELECT n, sum(price) OVER (PARTITION BY lot ORDER BY who DESC NULLS FIRST, weight, n ROWS BETWEEN 3 PRECEDING AND "
    "1 PRECEDING) AS s FROM bids QUALIFY s > 5",
    "SELECT name, first_value(age) OVER (PARTITION BY age > 0 ORDER BY score, name ROWS BETWEEN 1 FOLLOWING AND 2 "
    "FOLLOWING), lag(age, 2) OVER (PARTITION BY age > 0 ORDER BY score, name) FROM users",
    "SELECT d, count(*) FROM (SELECT c - lag(c) OVER (PARTITION BY lot > 0 ORDER BY c, who, lot) AS d "
    "FROM (SELECT lot, who, count(*) AS c FROM bids GROUP BY ALL)) GROUP BY d",
    "SELECT n, sum(price) OVER w, count(who) FILTER (weight > 0) OVER w, max(who) OVER w, sum(weight) OVER w FROM bids "
    "WINDOW w AS (PARTITION BY lot > 0 ORDER BY seen)",
    "SELECT name, row_number() OVER w, count(*) OVER w, lead(age) OVER w, lag(age, 2) OVER w, min(score) OVER w "
    "FROM users WINDOW w AS (PARTITION BY age > 1 ORDER BY age, name ROWS UNBOUNDED PRECEDING)",
]


@pytest.mark.parametrize(("query", "key"), list(zip(NEARBY, ["n", "n", "name", None, "n", "name"], strict=True)))
def test_some_rows_give_the_results_of_all_rows_even_from_a_state_without_their_order(query, key, monkeypatch):
    monkeypatch.setattr(sorted_lists, "PAGE_ENTRIES_MAX", 2)
    with monkeypatch.context() as patch:
        patch.setattr(planner, "reach_of", lambda _: None)  # Released versions used only `Partitions`.
        run, reference = Run(pipeline_of({"q": (query, key)})), Reference()
    for turn, (topic, messages) in enumerate(generated_messages(random.Random(query), 40)):
        if turn in (6, 20):
            run.start()
        if topic in run.topics:
            run.handle(topic, messages)
            reference.add(topic, messages)
            assert run.rows("q") == reference.rows(query)


def test_an_expired_partition_leaves_no_order_and_no_totals():
    run = Run(pipeline_of({"q": (LAG.replace("lag", "sum"), "n")}, ttl="1 hour"))
    run.handle(*bids(range(100)))
    run.advance(10**10)
    assert (run.rows("q"), [one for one in run.state.spaces if one.startswith(RUNNING)]) == (
        {},
        [f"{RUNNING}q-out/step"],
    )


def test_the_order_is_built_again_when_its_column_widens_and_ties_keep_their_arrival():
    pipeline = Pipeline("p")
    pipeline.sql("SELECT id, lag(id) OVER (PARTITION BY k ORDER BY t) AS before FROM s", key="id", to="out")
    run = Run(pipeline, s=[{"id": 0, "k": 1, "t": 1}])
    for id, t in enumerate([1, 3, 3, 2.5]):
        run.handle("s", [(None, {"id": id, "k": 1, "t": t})])
    assert [(row["id"], row["before"]) for _, row in run.take()] == [(0, None), (1, 0), (2, 1), (1, 3), (3, 0)]


def test_intervals_are_ordered_by_their_length():
    query = "SELECT n, lag(n) OVER (PARTITION BY lot ORDER BY if(n % 2, to_days(n), to_hours(25 * n)), n) FROM bids"
    run, reference = Run(pipeline_of({"q": (query, "n")})), Reference()
    run.handle(*bids(range(6)))
    reference.add(*bids(range(6)))
    assert run.rows("q") == reference.rows(query)


def test_a_sorted_list_behaves_like_a_list_and_leaves_no_state(monkeypatch):
    monkeypatch.setattr(sorted_lists, "PAGE_ENTRIES_MAX", 3)
    dice, state, model = random.Random(0), StepState(PipelineState(), "s"), []
    space = state.space("order")
    for turn in range(1500):
        found, entry = SortedList(state, space, "[]"), f"{dice.randrange(200):03}"
        entry = dice.choice(model) if turn > 1000 and model else entry
        if entry in model:
            model.remove(entry)
            assert found.remove(entry)
        elif turn <= 1000:
            assert not found.remove(entry)
            model = sorted([*model, entry])
            found.add(entry)
        assert list(found.before(entry)) == model[: bisect_left(model, entry)][::-1]
        assert list(found.after(entry)) == model[bisect_right(model, entry) :]
        found.save()
        state.keep()
    assert list(space.kept_keys()) == []
