"""The data model of a page, which is all that the template sees.

All text is shown literally, because the template escapes it. Some text comes from users, such as names and the errors
of their programs.

Pure: this module does no I/O.
"""

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal
from urllib.parse import quote, urlencode

from magnetar.console.widgets.chart import Chart
from magnetar.console.widgets.form import PageForm
from magnetar.console.widgets.segment_map import SegmentMap
from magnetar.console.widgets.shard_map import ShardMap

Tone = Literal["", "bad", "warn", "muted"]

_DEFAULT_NAMESPACE = "public/default/"
_HARMLESS = re.compile(r"[A-Za-z0-9_./:=,@-]+|'[A-Za-z0-9_./:=,@*-]+'", re.ASCII)
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
_SHORTEST_COMMAND = 2


@dataclass(frozen=True, slots=True)
class Bar:
    """A horizontal bar in a table cell. `percent` is its length, and `target` the position of an optional marker."""

    percent: float
    target: float | None = None


@dataclass(frozen=True, slots=True)
class Cell:
    """A value in a table.

    Attributes:
        unit: Shown after the text in a muted style.
        is_number: Whether the cell is right-aligned.
        is_code: Whether the text was written by a program and is shown as code.
        is_state: Whether the text is a state, which is shown with a coloured dot.
        links: The text and URL of each link in a cell that lists several objects.
    """

    text: str
    unit: str = ""
    href: str = ""
    tone: Tone = ""
    is_number: bool = False
    is_code: bool = False
    is_state: bool = False
    bar: Bar | None = None
    links: Sequence[tuple[str, str]] = ()


@dataclass(frozen=True, slots=True)
class Piece:
    """Part of a sentence: text, or a command that can be copied into a shell."""

    text: str
    is_command: bool = False


@dataclass(frozen=True, slots=True)
class Remark:
    """A sentence that needs attention. Tone `bad` marks a problem and `warn` a notice. `href` links to its subject.

    The remarks in `folded` appear when the user expands this one.
    """

    tone: Tone
    pieces: Sequence[Piece]
    href: str = ""
    folded: Sequence[Remark] = ()
    link_text: str = "Details"


@dataclass(frozen=True, slots=True)
class Banner:
    """An incident at the top of a page. Its details and topics appear when the user expands them.

    Attributes:
        key: Identifies the banner when the page is refreshed.
        time: When the incident began, or how old the page's data is.
        topics: The name and URL of up to `topic_count` affected topics.
    """

    key: str
    cause: str
    effect: str
    action: str
    time: str = ""
    details: Sequence[Remark] = ()
    topics: Sequence[tuple[str, str]] = ()
    topic_count: int = 0


@dataclass(frozen=True, slots=True)
class Section:
    """Remarks and a table under a heading. If there are neither, `empty` explains why and what to do.

    `note` is shown below a table and explains it. `links` has the text and URL of each button below that.
    """

    title: str
    columns: Sequence[str] = ()
    rows: Sequence[Sequence[Cell]] = ()
    empty: str = ""
    remarks: Sequence[Remark] = ()
    note: str = ""
    links: Sequence[tuple[str, str]] = ()


@dataclass(frozen=True, slots=True)
class Figure:
    """One of the large numbers at the top of a page."""

    value: str
    unit: str
    label: str


@dataclass(frozen=True, slots=True)
class Page:
    """The content of a page.

    Attributes:
        summary: One sentence about what the page shows.
        actions: The text and URL of each available action and related page.
        links: Links to the previous, next or parent page.
        charts: The charts below the figures.
        shards: A diagram of the topic's shards.
        segments: A diagram of where the segments are stored.
        form: The form above the sections and below the content.
        preview: The sections that show what a change would do.
        confirm: The form below the preview, which applies the change.
        content: The content of a message or a schema, with its line breaks.
        query: The text in the search field.
        command: The terminal command that shows the same information.
        is_live: Whether the browser refreshes the page periodically.
        urgent: The sections that are shown above the figures and charts.
        staleness: Why the page is not current, or empty if it is. It stays in view while the user scrolls.
    """

    title: str
    summary: str = ""
    remarks: Sequence[Remark] = ()
    figures: Sequence[Figure] = ()
    sections: Sequence[Section] = ()
    actions: Sequence[tuple[str, str]] = ()
    links: Sequence[tuple[str, str]] = ()
    charts: Sequence[Chart] = ()
    shards: ShardMap | None = None
    segments: SegmentMap | None = None
    form: PageForm | None = None
    confirm: PageForm | None = None
    content: str = ""
    query: str = ""
    command: str = ""
    is_live: bool = True
    banners: Sequence[Banner] = ()
    urgent: Sequence[Section] = ()
    preview: Sequence[Section] = ()
    staleness: str = ""


def number(value: int, *, tone: Tone = "") -> Cell:
    return Cell(f"{value:,}", tone=tone, is_number=True)


def measured(text: str, *, tone: Tone = "") -> Cell:
    """Returns a cell for a number with its unit, such as `1.5 KiB`."""
    value, _, unit = text.partition(" ")
    return Cell(value, unit, tone=tone, is_number=True)


def bar(cell: Cell, value: float, whole: float, target: float | None = None) -> Cell:
    """Adds a bar to a cell. A value of `whole` fills the bar."""

    def percent(part: float) -> float:
        return round(min(100.0, 100 * part / whole), 1) if whole else 0.0

    return replace(cell, is_number=False, bar=Bar(percent(value), None if target is None else percent(target)))


def figure(text: str, label: str) -> Figure:
    """Returns a figure for a number with its unit, such as `1.5 KiB`."""
    value, _, unit = text.partition(" ")
    return Figure(value, unit, label)


def remark(tone: Tone, text: str) -> Remark:
    return Remark(tone, pieces(text))


def pieces(text: str) -> list[Piece]:
    """Splits a sentence from the cluster into text and commands, which are `magnetar ...` in backticks.

    Text counts as a command only if it has no characters that are special to a shell. Details such as cause=`...` come
    last and may contain user text, so nothing in them counts as a command.
    """
    found: list[Piece] = []
    is_code = in_facts = False
    for part in text.split("`"):
        if is_code and not in_facts and _is_command(part):
            found.append(Piece(part, is_command=True))
        elif part:
            found.append(Piece(f"`{part}`" if is_code else part))
            in_facts = in_facts or (not is_code and part.endswith("="))
        is_code = not is_code
    return found


def quoting(text: str) -> list[Piece]:
    """Like `pieces`, for a sentence that may quote user text anywhere. Nothing in it counts as a command."""
    return [Piece(f"`{one.text}`") if one.is_command else one for one in pieces(text)]


def _is_command(text: str) -> bool:
    words = text.split(" ")
    return len(words) > _SHORTEST_COMMAND and words[0] == "magnetar" and all(map(_HARMLESS.fullmatch, words))


def command(*words: str) -> str:
    """Returns a `magnetar` command line with these arguments, quoted for a shell."""
    return shlex.join(("magnetar", *words))


def topic_path(topic: str) -> str:
    """Returns the URL of a topic's page. It always uses the full name, so that no segment is ambiguous."""
    return "/topics/" + "/".join(quote(part, safe="") for part in topic.split("/"))


def subscription_path(topic: str, subscription: str) -> str:
    """Returns the URL of a subscription or Kafka consumer group.

    A group can have any name. Names such as `a/b` and `..` would change the path, so they go in the query string.
    """
    separator = "/" if _PLAIN_NAME.fullmatch(subscription) else "?name="
    return f"{topic_path(topic)}/subscriptions{separator}{quote(subscription, safe='')}"


def shard_path(topic: str, shard: int) -> str:
    return f"{topic_path(topic)}/shards/{shard}"


def bookie_path(bookie: str) -> str:
    return f"/bookies/{quote(bookie, safe='')}"


def broker_path(broker: str) -> str:
    return f"/brokers/{quote(broker, safe='')}"


def operation_path(operation: str) -> str:
    return f"/rebalancing/{quote(operation, safe='')}"


def change_path(path: str, change: str) -> str:
    """Returns the URL of the page that changes the object shown at `path`."""
    return f"{path}/change/{change}"


def restore_path(topic: str, options: Mapping[str, str]) -> str:
    """Returns the URL of the preview of `topics restore` with these options. A flag has an empty value."""
    query = urlencode({"topic": topic, **{name: value or "yes" for name, value in options.items()}})
    return f"{change_path('/topics', 'restore')}?{query}#preview"


def messages_path(topic: str) -> str:
    return f"{topic_path(topic)}/messages"


def message_path(id: object) -> str:
    return f"/messages/{quote(str(id), safe=':')}"


def short(topic: str) -> str:
    """Returns a topic name without the default namespace, as users write it."""
    return topic.removeprefix(_DEFAULT_NAMESPACE)
