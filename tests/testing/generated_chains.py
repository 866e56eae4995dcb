"""Generated chains of queries, each with the statement that computes its results in PostgreSQL.

Every source and every result has the same six columns, so any step can follow any other. What this module knows of a
relation (whether it is a table, and its key) serves only the reference. The pipeline gets the SQL, the target and the
length of a window, and has to find out the rest.
"""

import random
import re
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal

COLUMNS = ("id", "ref", "kind", "amount", "n", "seen")
TYPES = "id bigint, ref bigint, kind text, amount numeric(10, 2), n bigint, seen timestamptz"
STEPS_MAX = 4
ROUND = timedelta(hours=2)
"""The event times of each round follow those of the round before, so no row is late."""
FIRST_TIME = datetime(2025, 5, 1, tzinfo=UTC)

FILTERS = (
    "x.amount > 10", "x.kind <> 'a'", "x.kind IS NULL OR x.n > 1", "x.n % 2 = 1", "x.amount IS NOT NULL",
    "x.ref IN (1, 2, 4)", "exact(x.amount, 3) < 6.67",
)  # fmt: skip
AMOUNTS = ("exact(x.amount, 3)", "exact(x.amount, nullif(x.n, 0))", "round(exact(x.amount * 15, 100), 2)", "-x.amount")
TOTALS = ("sum(x.amount)", "mean(x.amount)", "max(x.amount)", "exact(sum(x.amount), count(*))")


@dataclass(frozen=True)
class Relation:
    """A source, or the results of a step.

    Attributes:
        key: The columns that identify a row of a table. They are empty for a stream, or if the step left them out.
        has_time: Whether the messages of a stream have an event time in the same hour as `seen`.
        is_text: Whether `amount` and `seen` are strings in plain JSON.
        follows: Which of "events" and "windows" the rows are computed from.
        looks_up: Whether the step joins a stream with a table, whose later changes leave the results as they are.
        is_nested: Whether the pipeline has the query as a subquery of the next step instead.
    """

    name: str
    is_table: bool
    key: tuple[str, ...] = ()
    has_time: bool = False
    is_text: bool = False
    follows: frozenset[str] = frozenset()
    form: str = "source"
    query: str = ""
    hours: int | None = None
    looks_up: bool = False
    is_nested: bool = False

    def column(self, name, alias="x"):
        cast = {"amount": "::numeric(10,2)", "seen": "::timestamptz"}.get(name, "") if self.is_text else ""
        return f"{alias}.{name}{cast}"


EVENTS = frozenset(["events"])
TABLES = (Relation("orders", True, ("id",)), Relation("users", True, ("id",)))
STREAMS = (
    Relation("sales", False, has_time=True, follows=EVENTS),
    Relation("visits", False, has_time=True, is_text=True, follows=EVENTS),
)


@dataclass
class Chain:
    """Up to four steps, of which each reads the one before.

    Attributes:
        closes: Whether each round closes all windows. Otherwise they stay open across restarts.
        joins_events: Whether a stream is joined with a table that is computed from events.
    """

    name: str
    closes: bool
    steps: list[Relation] = field(default_factory=list)
    joins_events: bool = False

    def __str__(self):
        return "\n".join(
            f"  {one.name} ({one.form}, hours={one.hours}, nested={one.is_nested}): {one.query}" for one in self.steps
        )


def draw_chain(dice: random.Random, name: str) -> Chain:
    chain, last = Chain(name, closes=dice.random() < 0.5), dice.choice([*TABLES, *STREAMS])
    length = dice.choice([2, 3, STEPS_MAX, STEPS_MAX])
    while len(chain.steps) < length:
        form = dice.choice([_filter, _copy, _totals, _join, _join, _window])
        if (step := form(dice, last, chain)) is not None:
            last = replace(step, name=f"{name}_{len(chain.steps)}", is_text=False)
            if form is _totals and chain.steps and not chain.steps[-1].hours and dice.random() < 0.5:
                chain.steps[-1] = replace(chain.steps[-1], is_nested=True)
            chain.steps.append(last)
    return chain


def _select(x: Relation, rest: str, **values: str) -> str:
    items = ", ".join(f"{values.get(name, f'x.{name}')} AS {name}" for name in COLUMNS)
    return re.sub(r"\bx\.(\w+)", lambda found: x.column(found[1]), f"SELECT {items} {rest}")


def _after(x: Relation, form: str, query: str, **changes) -> Relation:
    form = f"{form} of {'table' if x.is_table else 'stream'}"
    return replace(x, **{"form": form, "query": query, "hours": None, "looks_up": False} | changes)


def _filter(dice, x, chain):
    rest = f"FROM <{x.name}> x WHERE {dice.choice(FILTERS)}"
    return _after(x, "filter", _select(x, rest) if x.is_text else f"SELECT * {rest}")


def _copy(dice, x, chain):
    swapped = {"id": "ref", "ref": "id"}
    values, key = dice.choice(
        [
            ({}, x.key),
            ({"id": "x.ref", "ref": "x.id"}, tuple(swapped.get(one, one) for one in x.key)),
            ({"id": "x.n"}, () if "id" in x.key else x.key),
        ]
    )
    return _after(x, "copy", _select(x, f"FROM <{x.name}> x", amount=dice.choice(AMOUNTS), **values), key=key)


def _grouped(dice, x, rest, groups, **values):
    totals = {name: f"{dice.choice(['min', 'max'])}(x.{name})" for name in ("id", "ref", "kind", "seen")}
    totals |= {"amount": dice.choice(TOTALS), "n": dice.choice(["count(*)", "count(x.amount)", "sum(x.n)"])}
    having = dice.choice(["", "", " HAVING count(*) > 1"])
    return _select(x, f"{rest} GROUP BY {', '.join(groups.values())}{having}", **totals | groups | values)


def _totals(dice, x, chain):
    groups = dice.choice([{"id": "x.ref"}, {"id": "x.n"}, {"kind": "x.kind"}, {"id": "x.ref", "kind": "x.kind"}])
    query = _grouped(dice, x, f"FROM <{x.name}> x", groups)
    return _after(x, "totals", query, is_table=True, key=tuple(groups), has_time=False)


def _window(dice, x, chain):
    hours = dice.choice([1, 2] if chain.closes else [1, 3, 24])
    groups = {"seen": "window_start", **dice.choice([{}, {"id": "x.ref"}])}
    if x.has_time and not any(one.hours and hours % one.hours for one in chain.steps):
        joined = " JOIN <users> y ON x.ref = y.id AND y.n > 0" if chain.closes and dice.random() < 0.3 else ""
        query = _grouped(dice, x, f"FROM <{x.name}> x{joined}", groups)
        return _after(x, "window", query, hours=hours, follows=x.follows | {"windows"}, looks_up=bool(joined))
    if x.is_text:
        return None
    query = _grouped(dice, x, f"FROM TUMBLE(<{x.name}>, seen, INTERVAL '{hours} hours') x", groups)
    return _after(x, "tumble", query, is_table=True, key=tuple(groups), has_time=False)


def _join(dice, x, chain):
    """Joins the last results with a source or with earlier results, on either side."""
    y = dice.choice([*TABLES, *STREAMS, *(one for one in chain.steps[:-1] if not one.is_nested)])
    if (x.is_table and not y.is_table) or (x.is_table and y.is_table and dice.random() < 0.5):
        x, y = y, x
    follows = x.follows | y.follows
    amount = dice.choice(["x.amount + {}", "round(x.amount * {}, 2)", "coalesce({}, x.amount)"])
    values = {name: f"y.{name}" for name in ("ref", "kind", "n") if name not in x.key}
    values["amount"] = amount.format(y.column("amount", "y"))
    if not y.is_table:
        values["seen"] = f"greatest(x.seen, {y.column('seen', 'y')})"
        query = _select(x, f"FROM <{x.name}> x JOIN <{y.name}> y ON x.ref = y.ref AND x.n = y.n", **values)
        return _after(x, "join with stream", query, has_time=False, follows=follows)
    if not y.key or (x.is_table and not x.key) or (not x.is_table and "windows" in follows and not chain.closes):
        return None
    condition = " AND ".join(f"x.{'ref' if one == 'id' else one} = y.{one}" for one in y.key)
    rest = f"FROM <{x.name}> x {dice.choice(['JOIN', 'LEFT JOIN'])} <{y.name}> y ON {condition}"
    chain.joins_events |= not x.is_table and "events" in y.follows
    return _after(x, "join with table", _select(x, rest, **values), follows=follows, looks_up=not x.is_table)


_QUOTIENT = re.compile(r"exact\((.+?), (\d+|nullif\(x\.n, 0\)|count\(\*\))\)")
_MEAN = re.compile(r"mean\((x\.amount(?:::numeric\(10,2\))?)\)")


def for_pipeline(chain: Chain, topics: dict[str, str]) -> list[tuple[Relation, str]]:
    """Returns the steps of the pipeline with their queries. `topics` has the topic of each source."""
    names = dict(topics)
    for step in chain.steps:
        names[step.name] = f"({_in_duckdb(step, names)})" if step.is_nested else step.name
    return [(step, _in_duckdb(step, names)) for step in chain.steps if not step.is_nested]


def _in_duckdb(step: Relation, names: dict[str, str]) -> str:
    query = _MEAN.sub(r"avg(\1)", _QUOTIENT.sub(r"\1 / \2", step.query))
    return re.sub(r"<(\w+)>", lambda found: names[found[1]], query)


def for_postgres(step: Relation, since: datetime) -> str:
    """Returns the statements that bring the step's table up to date with a round that began at this time.

    PostgreSQL gives a quotient as many places as it likes, so these round it to the 12 places of the manual.
    """
    query = _QUOTIENT.sub(r"round((\1)::numeric(70, 40) / \2, 12)", step.query)
    query = _MEAN.sub(r"round(avg(\1::numeric(70, 40)), 12)", query)
    rows = "(SELECT *, date_bin('{} hours', seen::timestamptz, '1970-01-01Z') AS window_start FROM {})"
    query = re.sub(r"TUMBLE\(<(\w+)>, seen, INTERVAL '(\d+) hours'\)", lambda it: rows.format(it[2], it[1]), query)
    query = re.sub(r"<(\w+)> x", lambda it: f"{rows.format(step.hours, it[1])} x", query) if step.hours else query
    query = re.sub(r"<(\w+)>", r"\1", query)
    new = f"seen >= '{since}'" if step.looks_up else "true"
    return (
        f"CREATE TABLE IF NOT EXISTS {step.name} ({TYPES.replace('(10, 2)', '')}); "
        f"DELETE FROM {step.name} WHERE {new}; INSERT INTO {step.name} SELECT * FROM ({query}) q WHERE {new}"
    )


def draw_row(dice: random.Random, id: int, seen: datetime | None) -> dict:
    """Few different values make groups and matches likely. No sum of these amounts is exact as a float."""
    amounts = [Decimal(one) for one in ("0.10", "0.70", "19.99", "20.01", "33.30", "-4.35", "1234.57")]
    return {
        "id": id, "ref": dice.choice([1, 2, 3, 4, 5, None]), "kind": dice.choice(["a", "a", "b", "", "7", None]),
        "amount": dice.choice([*amounts, None]), "n": dice.choice([0, 1, 1, 2, 3, None]), "seen": seen,
    }  # fmt: skip


def draw_events(dice: random.Random, round: int, count: int) -> list[dict]:
    seconds = sorted(dice.randrange(int(ROUND.total_seconds())) for _ in range(count))
    times = [FIRST_TIME + round * ROUND + timedelta(seconds=one) for one in seconds]
    return [draw_row(dice, round * count + at, seen) for at, seen in enumerate(times)]


def draw_changes(dice: random.Random, table: str, count: int) -> list[tuple[str, dict]]:
    """Returns statements with their parameters. They also delete rows and change primary keys."""
    values = ", ".join(f"%({one})s" for one in COLUMNS)
    upsert = f"INSERT INTO {table} VALUES ({values}) ON CONFLICT (id) DO UPDATE SET ({', '.join(COLUMNS)}) = ({values})"
    statements = [
        *[upsert] * 4,
        f"UPDATE {table} SET amount = %(amount)s WHERE ref = %(ref)s",
        f"UPDATE {table} SET ref = %(ref)s, kind = %(kind)s WHERE id = %(id)s",
        f"UPDATE {table} SET id = %(id)s WHERE id = %(ref)s AND NOT EXISTS (SELECT FROM {table} WHERE id = %(id)s)",
        f"DELETE FROM {table} WHERE id = %(id)s",
    ]
    times = [None, *(FIRST_TIME + at * ROUND / 3 for at in range(9))]
    return [(dice.choice(statements), draw_row(dice, dice.randint(1, 8), dice.choice(times))) for _ in range(count)]
