"""What a page consists of: its template knows nothing else. Pure.

All texts are shown as they are: the template escapes them. Some are from users: names, and errors of their programs.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal
from urllib.parse import quote

from magnetar.console.widgets.chart import Chart
from magnetar.console.widgets.form import PageForm
from magnetar.console.widgets.shard_map import ShardMap

Tone = Literal["", "bad", "warn", "muted"]

_DEFAULT_NAMESPACE = "public/default/"
_HARMLESS = re.compile(r"[A-Za-z0-9_./:=,@-]+|'[A-Za-z0-9_./:=,@*-]+'", re.ASCII)
_SHORTEST_COMMAND = 2


@dataclass(frozen=True, slots=True)
class Cell:
    """A value in a table. `unit` is shown less strongly behind it; a number is aligned to the right; code is what
    programs wrote."""

    text: str
    unit: str = ""
    href: str = ""
    tone: Tone = ""
    is_number: bool = False
    is_code: bool = False


@dataclass(frozen=True, slots=True)
class Piece:
    """Part of a sentence: text, or a command that can be copied into a shell."""

    text: str
    is_command: bool = False


@dataclass(frozen=True, slots=True)
class Remark:
    """A sentence that needs attention: `bad`, a problem; `warn`, a notice. href: the page of what it is about."""

    tone: Tone
    pieces: Sequence[Piece]
    href: str = ""


@dataclass(frozen=True, slots=True)
class Section:
    """Sentences and a table under a heading. Without any, `empty` says why, and what to do about it."""

    title: str
    columns: Sequence[str] = ()
    rows: Sequence[Sequence[Cell]] = ()
    empty: str = ""
    remarks: Sequence[Remark] = ()


@dataclass(frozen=True, slots=True)
class Figure:
    """One of the large numbers at the top of a page."""

    value: str
    unit: str
    label: str


@dataclass(frozen=True, slots=True)
class Page:
    """summary   one sentence about what the page shows
    actions    what can be done with it, and other pages about it: text and address
    links      the pages before and after it, or above it
    charts     below the figures
    shards     a picture of the topic's shards
    form       above the sections, and below the content
    confirm    below them: carries out what they show
    content    of a message, with its line ends
    query      of the search field
    command    shows the same facts in a terminal
    is_live    it is asked for again and again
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
    form: PageForm | None = None
    confirm: PageForm | None = None
    content: str = ""
    query: str = ""
    command: str = ""
    is_live: bool = True


def number(value: int, *, tone: Tone = "") -> Cell:
    return Cell(f"{value:,}", tone=tone, is_number=True)


def measured(text: str, *, tone: Tone = "") -> Cell:
    """A number with its unit, such as `1.5 KiB`."""
    value, _, unit = text.partition(" ")
    return Cell(value, unit, tone=tone, is_number=True)


def remark(tone: Tone, text: str) -> Remark:
    return Remark(tone, pieces(text))


def pieces(text: str) -> list[Piece]:
    """Finds the commands in a sentence of the cluster: `magnetar ...` in backticks.

    Only a command without any character that means something to a shell is one. Facts come last, as cause=`...`; they
    may be texts of users, so nothing in them is a command.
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


def _is_command(text: str) -> bool:
    words = text.split(" ")
    return len(words) > _SHORTEST_COMMAND and words[0] == "magnetar" and all(map(_HARMLESS.fullmatch, words))


def command(*words: str) -> str:
    """`magnetar` with these words, as a shell reads them."""
    return shlex.join(("magnetar", *words))


def topic_path(topic: str) -> str:
    """The address of a topic's page: always with its full name, so that no part of it is ambiguous."""
    return "/topics/" + "/".join(quote(part, safe="") for part in topic.split("/"))


def subscription_path(topic: str, subscription: str) -> str:
    return f"{topic_path(topic)}/subscriptions/{quote(subscription, safe='')}"


def change_path(path: str, change: str) -> str:
    """The address of the page that changes what another page shows."""
    return f"{path}/change/{change}"


def messages_path(topic: str) -> str:
    return f"{topic_path(topic)}/messages"


def message_path(id: object) -> str:
    return f"/messages/{quote(str(id), safe=':')}"


def short(topic: str) -> str:
    """The topic as people write it."""
    return topic.removeprefix(_DEFAULT_NAMESPACE)
