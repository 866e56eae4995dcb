"""The pages of the schema registry: the list of subjects, and one version of a subject.

Pure: this module does no I/O.
"""

import json
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from magnetar.console.views.staleness import empty, missing
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Section,
    command,
    measured,
    number,
    remark,
)
from magnetar.console.widgets.paging import Paging
from magnetar.text.format import number_of

if TYPE_CHECKING:
    from magnetar.client import SchemaSubject, SubjectDescription
    from magnetar.console.data.query_cache import Seen

TEXT_MAX = 64 << 10
"""The number of characters of a schema that a page shows."""

NEIGHBOURS = 5
"""The number of older versions, and of newer versions, that a page links to."""


def subject_path(subject: str, version: int | None = None) -> str:
    """Returns the URL of a subject. The name goes in the query string, because it may contain slashes."""
    return "/schemas/subject?" + urlencode({"name": subject, **({"version": version} if version else {})})


def schemas_page(subjects: Seen[list[SchemaSubject]], paging: Paging) -> Page:
    matches = [one for one in subjects.value or () if paging.matches(one.subject)]
    rows = [
        (
            Cell(one.subject, href=subject_path(one.subject)),
            Cell(one.type),
            number(one.versions),
            number(one.version),
            measured(str(one.id)),
        )
        for one in paging.of(matches)
    ]
    none = "No subject matches the filter." if paging.query else "No schemas are registered yet."
    return Page(
        "Schemas",
        "" if subjects.value is None else number_of(len(matches), "subject"),
        remarks=missing([subjects]),
        form=paging.form("subject"),
        sections=[
            Section("", ("subject", "type", "versions", "latest version", "schema id"), rows, empty(subjects, none))
        ],
        links=paging.links(len(matches)),
        command=command("schemas", "list"),
    )


def subject_page(name: str, subject: Seen[SubjectDescription]) -> Page:
    found = subject.value
    if found is None:
        return Page(name, empty(subject, ""), missing([subject]))
    text = _indented(found.schema.text)
    truncated = remark("warn", f"Only the first {TEXT_MAX:,} characters are shown. The command below prints them all")
    older = [one for one in found.versions if one < found.version][-NEIGHBOURS:]
    newer = [one for one in found.versions if one > found.version][:NEIGHBOURS]
    return Page(
        name,
        f"Version {found.version}, {found.schema.type} schema with id {found.id}. Compatibility: {found.compatibility}",
        remarks=[*missing([subject]), *([truncated] if len(text) > TEXT_MAX else [])],
        actions=[(f"Version {one}", subject_path(name, one)) for one in (*older, *newer)],
        content=text[:TEXT_MAX],
        command=command("schemas", "show", name, "--version", str(found.version)),
        is_live=False,
    )


def _indented(text: str) -> str:
    """Indents a schema that is a single line of JSON. Other schemas are shown as they were registered."""
    if len(text) <= TEXT_MAX and "\n" not in text:
        with suppress(ValueError, RecursionError):
            return json.dumps(json.loads(text), ensure_ascii=False, indent=2)
    return text
