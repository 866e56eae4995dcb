"""How a search reads its conditions, and compares them with the fields of a message."""

import pytest

from magnetar.console.data.conditions import has_fields, parse_conditions

ORDER = rb"""{"id": 9007199254740993, "total": 10.50, "paid": true, "note": null, "zip": "01067", "a.b": {"c": 1},
"user": {"name": "Ann O'Lee", "folder": "C:\\#1"}, "items": [{"sku": "x"}, {"sku": "y", "tags": ["new"]}]}"""


@pytest.mark.parametrize(
    "text",
    [
        "id=9007199254740993",
        "total=10.5 paid=true note=null",
        "zip=01067",
        "a.b.c=1",
        'user.name="Ann O\'Lee" user.folder=C:\\#1',
        "items.sku=y items.tags=new",
        "total=1 total=10.5",
        "total>=10.5 total < 11 id>9007199254740992 zip>1000",
        "user.name>=Ann items.sku!=z note!=1",
        '"zip": "01067"',
        '"zip": "01067", "total": 10.5,',
    ],
)
def test_these_conditions_match(text: str) -> None:
    assert has_fields(parse_conditions(text), ORDER) is True


@pytest.mark.parametrize(
    "text",
    [
        "id=9007199254740992",
        "zip=1067",
        "paid=1",
        "missing=null",
        "user=",
        "total=sNaN",
        "total=x",
        "paid=true zip=1",
        "total>10.5",
        "total<=9",
        "items.sku!=x",
        "missing!=1",
        "user.name>1",
        "note<1",
    ],
)
def test_these_conditions_do_not_match(text: str) -> None:
    assert has_fields(parse_conditions(text), ORDER) is False


@pytest.mark.parametrize("payload", [b"", b"total=1", b"\xff\x00", b"[" * 100_000])
def test_a_payload_that_is_not_json_is_unknown(payload: bytes) -> None:
    assert has_fields(parse_conditions("total=1"), payload) is None


@pytest.mark.parametrize(
    "text",
    [
        "total",
        "name=Ann Lee",
        'name="Ann',
        "=1",
        "a==1",
        "a=>1",
        "a<>1",
        "a~=1",
        "a='x'",
        "a=1, b=2",
        "a=1 OR b=2",
        "a= b=2",
        "a=x*",
        "a>=",
        "a < ",
        "items[0].sku=x",
    ],
)
def test_a_malformed_condition_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="condition"):
        parse_conditions(text)
