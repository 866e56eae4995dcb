"""The part of `magnetar cluster restore` that takes the metadata from the bookies instead of a file."""

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from magnetar.cli.framework.command import EXIT_USAGE, Output, fail
from magnetar.cli.framework.output import emit_facts, emit_json, note, printable
from magnetar.rpc.address import split_address

if TYPE_CHECKING:
    from magnetar.roles.metadata_rebuild import Rebuilt

PROGRESS_S = 2.0


def bookies_in(text: str) -> list[str] | Path:
    """Parses the value of --from-bookies: addresses, or the data directory of a standalone server."""
    if text and Path(text).is_dir():
        return Path(text)
    addresses = [address.strip() for address in text.split(",")]
    for address in addresses:
        try:
            split_address(address)
        except ValueError:
            fail(f"--from-bookies needs HOST:PORT, or a standalone server's data directory: {address!r}", EXIT_USAGE)
    return addresses


def time_us_in(text: str) -> int:
    """Parses the value of --at, and returns 0 if it is empty."""
    if not text:
        return 0
    from magnetar.text.position import parse_past_time

    at = parse_past_time(text, datetime.now(UTC), lambda words: note(f"magnetar: {words}"))
    if at is None or not 0 < at.timestamp() <= time.time():
        fail(f"--at needs a time in the past, such as 2026-03-01T12:30:00Z or '10m ago': {text!r}", EXIT_USAGE)
    return int(at.timestamp() * 1_000_000)


class ProgressNotes:
    """Prints the current step of a long rebuild every few seconds."""

    def __init__(self) -> None:
        self._printed_at = time.monotonic()

    def __call__(self, step: str, done: int, total: int) -> None:
        if time.monotonic() >= self._printed_at + PROGRESS_S:
            self._printed_at = time.monotonic()
            count = f": {done:,} of {total:,}" if total else f": {done:,} records" if done else ""
            note(printable(f"magnetar: {step}{count}"))


def show(rebuilt: Rebuilt, output: Output, *, dry_run: bool) -> None:
    header = rebuilt.backup.header
    if output is Output.json:
        emit_json(
            {
                "cluster": header.cluster,
                "revision": header.revision,
                "copied_at": header.copied_us / 1e6,
                "records": rebuilt.backup.records,
                "source": rebuilt.source,
                "missing_bookies": list(rebuilt.missing),
                "exact": rebuilt.is_exact,
                "dry_run": dry_run,
            }
        )
    else:
        emit_facts(
            [
                ("cluster", header.cluster),
                ("copied at", time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(header.copied_us / 1e6))),
                ("records", rebuilt.backup.records),
                ("from bookie", rebuilt.source),
                ("bookies", f"{rebuilt.bookies - len(rebuilt.missing)} of {rebuilt.bookies} have a copy"),
                ("exact", "yes" if rebuilt.is_exact else "no"),
            ]
        )
    warn_of_missing(rebuilt.missing)
    if not rebuilt.is_exact:
        note(
            "magnetar: warning: later changes are lost, as with a backup of that time: follow the manual's steps for "
            "the time after a restore"
        )


def show_settings(values: dict[str, str]) -> None:
    """Says which `--set` values of a standalone server the brokers of its cluster take over."""
    from magnetar.roles.standalone_settings import carried_over

    shared = carried_over(values)
    for keys, words in (
        (shared, "the brokers take over these settings, unless they have their own"),
        (values.keys() - shared, "warning: the brokers do not take over these settings, so set those that they need"),
    ):
        if keys:
            note(printable(f"magnetar: {words}: {', '.join(f'{key}={values[key]}' for key in sorted(keys))}"))


def warn_of_missing(missing: dict[str, str]) -> None:
    for bookie, problem in missing.items():
        note(printable(f"magnetar: warning: bookie {bookie} is missing: {problem}"))
