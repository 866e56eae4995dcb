"""A search or a download is complete or says that it is not, and finds whatever a page shows."""

import json
from datetime import UTC, datetime
from random import Random

import pytest

from magnetar.console.server import ConsoleServer
from testing.console_browser import column, follow, path_of, submit

MESSAGES = path_of("flights") + "/messages"
RANDOM = Random(1)
FLIGHTS = [
    {"n": n, "carrier": RANDOM.choice(["UA", "AA"]), "dep_delay": RANDOM.choice([None, -4, 9, 60, 100]), "dest": "LAX"}
    for n in range(300)
] + [{"n": 300, "carrier": "HA", "dep_delay": 0, "dest": "HNL"}]


@pytest.fixture(scope="module", autouse=True)
def flights(client):
    client.admin.topics.create("flights", shards=2)
    with client.producer("flights") as producer:
        for one in FLIGHTS:
            producer.send_nowait(json.dumps(one, separators=(",", ":")).encode(), key=str(one["n"]))


def download(page, link="Download all matches"):
    with page.expect_download() as started:
        page.get_by_role("link", name=link).click()
    lines = started.value.path().read_text().splitlines()
    page.locator("#download", has_text=started.value.suggested_filename).wait_for()
    return started.value.suggested_filename, [json.loads(json.loads(line)["payload"])["n"] for line in lines]


@pytest.mark.parametrize(
    ("fields", "accepts"),
    [
        ("dep_delay>=60", lambda one: (one["dep_delay"] or 0) >= 60),
        ("carrier!=UA dep_delay < 9", lambda one: one["carrier"] != "UA" and one["dep_delay"] in (-4, 0)),
    ],
    ids=["at least", "unequal and less"],
)
def test_fields_are_compared(page, fields, accepts):
    page.goto(MESSAGES)
    submit(page, "Search", fields=fields)
    name, numbers = download(page)
    assert (name, sorted(numbers)) == ("flights.jsonl", [one["n"] for one in FLIGHTS if accepts(one)])


def test_a_condition_that_is_not_understood_is_refused(page):
    page.goto(MESSAGES)
    submit(page, "Search", fields="dep_delay=>60")
    assert "a condition must be" in page.locator("li.bad").inner_text()
    assert page.get_by_text("No message matches").count() == 0


def test_the_download_on_a_later_page_has_all_matches(page):
    page.goto(MESSAGES + "?fields=carrier%3DUA")
    assert "This is not the whole result" in page.locator(".summary").inner_text()
    follow(page, "Search older messages")
    name, numbers = download(page)
    assert (name, sorted(numbers)) == ("flights.jsonl", [one["n"] for one in FLIGHTS if one["carrier"] == "UA"])


def test_a_capped_download_leads_to_its_next_part(server, page, monkeypatch):
    monkeypatch.setattr("magnetar.console.data.search_task.DOWNLOADED_MAX", 120)
    web = ConsoleServer(server, 0, response_s=30.0)
    try:
        page.goto(web.start() + MESSAGES)
        parts = [download(page), download(page, "Download the next part"), download(page, "Download the next part")]
    finally:
        web.stop()
    assert [name for name, _ in parts] == ["flights-part.jsonl", "flights-part2.jsonl", "flights-part3.jsonl"]
    assert sorted(number for _, numbers in parts for number in numbers) == list(range(301))
    assert page.locator("#download").inner_text().endswith("The download is complete.")


def test_what_a_page_shows_can_be_searched_for(client, page):
    client.admin.topics.create("odd", shards=4)
    with client.producer("odd") as producer:
        for key, payload in [(b"\x00\xff", b"\xfe\x01"), ("a\tb", b"one\ntwo"), (None, b'{"a":{"b":"\\u00e9"}}')]:
            producer.send(payload, key=key)
    page.goto(path_of("odd") + "/messages")
    rows = list(zip(column(page, "id"), column(page, "key"), column(page, "message"), strict=True))
    assert sorted(key for _, key, _ in rows) == ["-", "0x00ff", "a\\tb"]
    for id, key, message in rows:
        submit(page, "Search", key=key, contains=message)
        assert column(page, "id") == [id]
    page.goto(MESSAGES + "?key=300")
    follow(page, column(page, "id")[0])
    shown = page.locator("pre").inner_text().splitlines()[-2].strip()
    assert shown == '"dest": "HNL"'
    for field in ("contains", "fields"):
        page.goto(MESSAGES)
        submit(page, "Search", **{field: shown})
        assert column(page, "key") == ["300"]


def test_a_search_has_an_end_time_and_shows_only_a_command_that_prints_its_matches(client, page):
    with client.producer("timed") as producer:
        producer.send(b"early")
        between = datetime.now(UTC).isoformat()
        producer.send(b"late")
    page.goto(path_of("timed") + "/messages")
    submit(page, "Search", until=between)
    assert (column(page, "message"), page.locator(".terminal").count()) == (["early"], 0)
    submit(page, "Search", until="", **{"from": between})
    assert column(page, "message") == ["late"]
    assert page.locator(".terminal code").inner_text() == f"magnetar read timed --from {between}"
