"""A division of decimals gets a notice, whose form gives the digits that Python's decimals give."""

import re
from decimal import ROUND_HALF_UP, Decimal

import duckdb
import pytest

from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._sql.decimal_division import division_notice
from magnetar.pipelines._sql.opaque_fields import QueryInput

TYPES = {"price": "DECIMAL(9,2)", "qty": "BIGINT", "weight": "DOUBLE"}


def notice(query):
    with duckdb.connect() as connection:
        return division_notice(connection, query, [QueryInput("t", "t", TopicColumns(TYPES), TYPES)])


@pytest.mark.parametrize(
    ("query", "is_reported"),
    [
        ("SELECT price / qty AS each, count(*) FROM t GROUP BY price / qty", True),
        ("SELECT qty / 2, sum(p) / count(*) FROM (SELECT qty, price AS p FROM t) GROUP BY qty", True),
        ("SELECT qty FROM t WHERE qty::numeric / 3 > 1", True),
        ("SELECT price + 1, qty / 2, price / weight, price::DOUBLE / 2, '/' FROM t", False),
        ("SELECT qty / 100.0 FROM t", False),
    ],
)
def test_only_divisions_that_could_be_exact_are_reported(query, is_reported):
    assert bool(notice(query)) == is_reported


@pytest.mark.parametrize(("factor", "divisor"), [(15, 100), (1, 2), (1, 6), (-7, 12)])
def test_the_advised_form_rounds_every_price_exactly(factor, divisor):
    form = re.search("write (.*), which", notice(f"SELECT price * {factor} / {divisor} FROM t"))[1]
    prices = "SELECT (range * 0.01)::DECIMAL(9,2) AS price FROM range(2000)"
    for price, found in duckdb.sql(f"SELECT price, round({form}, 2) FROM ({prices})").fetchall():
        assert found == (price * factor / divisor).quantize(Decimal("0.01"), ROUND_HALF_UP)
