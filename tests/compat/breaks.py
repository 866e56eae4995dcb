"""What a program of the last release has to change. Each entry has its upgrade step, which the changelog gives too.

Empty both tables when `RELEASED` moves to a new release.
"""

from typing import NamedTuple


class Edit(NamedTuple):
    """Applies an upgrade step to the examples of a page of the released manual, which must then pass."""

    page: str
    old: str
    new: str
    step: str


REMOVED: dict[str, str] = {
    "BrokerSettings.retention_unsubscribed_s": "Write `default_retention_s`, which also applies with subscriptions",
    "*strict?idempotency*": "Remove the policy, because a reused idempotency key is always an error",
    "*.payload_differs": "Catch `IdempotencyKeyReused`, whose `first_id` is the id that `send` returned",
    "*.OrderRefused*": "Write `OperationRefused`, which was another name of the same class",
    "*.sql(strict)": "Remove the argument, because a value that does not fit its column now stops the run",
    "*.sql(append_only)": "Remove the argument, and declare the topic with `stream()`",
    "*.sql(keep_key)": "Remove the argument, because results keep the keys of their messages by default",
    "*.sql(unmatched)": "Remove the argument, because a row of a table that no longer matches is always deleted",
    "*(catch_up)": "Remove the argument, because a missed periodic message is always published",
    "*.run(await_returned)": "Return None from a handler whose work should outlive the message",
    "*.run(await_threads)": "Make long handlers stop by themselves, or set `ack_timeout`",
}
"""The upgrade step for each pattern of names in the recorded API. An argument is written `FUNCTION(ARGUMENT)`."""

EDITS: list[Edit] = [
    Edit(
        "docs/reference/pipelines.md",
        'DuckDB("post.duckdb", "parcels"))',
        'DuckDB("post.duckdb", "parcels"), errors="dead-letter")',
        'Pass `errors="dead-letter"` to a query that may skip the rows which do not fit its columns',
    ),
    Edit(
        "docs/clients/periodic.md",
        'cron="30 6 * * *", timezone="Europe/Berlin", catch_up="2d"',
        'cron="* * * * *", timezone="Europe/Berlin"',
        "Remove `catch_up`. A new name waits for its next time",
    ),
    Edit("docs/clients/kafka.md", "Kafka only", "added later", "Native producers also use the added partitions"),
    Edit(
        "docs/topics/definitions.md", "start earliest, type", "start unfinished, type", "Expect the new default start"
    ),
    Edit("docs/pipelines/keys.md", "keep_key=True, ", "", "Remove `keep_key`, which is the default"),
    Edit(
        "docs/clients/idempotency.md",
        "```sh\nmagnetar topics policy bills --strict-idempotency on | grep strict\n```\n\n"
        "```text\nstrict-idempotency ... on ...\n```\n",
        "",
        "Remove the policy, because a reused idempotency key is always an error",
    ),
]
