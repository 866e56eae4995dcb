"""The pages that show the messages of a topic, and a single message.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from magnetar.client._tooling.admin import dead_letter_origin
from magnetar.console.data.decoding import DECODINGS, Decoding, decoded, decoded_key, is_binary
from magnetar.console.widgets.form import FormField, PageForm, Values
from magnetar.console.widgets.page import (
    Cell,
    Page,
    Remark,
    Section,
    command,
    measured,
    message_path,
    messages_path,
    number,
    short,
    subscription_path,
    topic_path,
)
from magnetar.text.format import human_bytes, number_of
from magnetar.text.position import HINT, parse_time

if TYPE_CHECKING:
    from magnetar.client import Message, MessageId, MessageLocation, MessagePlace
    from magnetar.console.data.search import FoundMessage, Search

LINE_LENGTH = 300
"""Characters of a payload that are shown in the list."""

FOLLOW = "follow"
"""The URL parameter that makes a page repeat its search continuously."""

_FIELDS = (
    FormField("from", "from", "latest", hint=HINT),
    FormField("until", "until", hint="a time in UTC; default: now"),
    FormField("key", "key", hint="the whole key, as it is listed"),
    FormField("contains", "contains", hint="text in the payload"),
    FormField("fields", "fields", hint='such as total>=10 user.name="Ann Lee"'),
    FormField("properties", "properties", hint="or Kafka headers, such as type=paid"),
    FormField("shard", "shard", hint="default: all shards"),
    FormField("as", "show as", "auto", "select", choices=DECODINGS),
)


_AVRO = FormField("avro", "Avro schema", kind="lines", hint="if the cluster does not have the schema of this message")


def decoding_of(values: Values) -> Decoding:
    wanted = values.get("as")
    return next((one for one in DECODINGS if one == wanted), "auto")


def messages_page(
    topic: str,
    values: Values,
    search: Search | None,
    *,
    stored: int = 0,
    took_s: float = 0.0,
    remarks: Sequence[Remark] = (),
    waiting: Mapping[MessageId, bool] | None = None,
) -> Page:
    """Builds the page with the search form and the matching messages.

    Args:
        search: The search, or None if it was rejected or has not started.
        stored: The number of messages in the shards that were searched.
        waiting: If the messages are dead letters, whether each is still waiting to be republished.
    """
    path = messages_path(topic)
    rest = "" if search is None else search.rest()
    further = []
    if search is not None and rest:
        age = "older" if search.is_backward else "newer"
        further = [(f"Search {age} messages", f"{path}?{_with(values, rest)}")]
    if search is not None and (search.found or rest or "rest" in values):
        further.append(("Download all matches as JSON Lines", download_path(topic, values)))
    return Page(
        f"Messages of {short(topic)}",
        summary="" if search is None else _summary(search, stored, took_s, is_continued="rest" in values),
        actions=[(f"Topic {short(topic)}", topic_path(topic)), *_follow(path, values, search)],
        remarks=remarks,
        form=PageForm([field.filled(values) for field in _FIELDS], "Search"),
        sections=[] if search is None else [_list(search, values, waiting)],
        links=further,
        command=_command(topic, values),
        is_live=FOLLOW in values,
    )


def download_path(topic: str, values: Values, rest: str = "", part: int = 1) -> str:
    """Returns the URL of a search's download. It begins where the search did, whichever page of it is shown."""
    return f"{messages_path(topic)}/download?{_with({**values, 'part': str(part) if rest else ''}, rest)}"


def _command(topic: str, values: Values) -> str:
    """Returns the command that prints the matches, or "" if there is none. `magnetar read` has no filters."""
    start = values.get("from", "").strip() or "latest"
    if any(values.get(field.name, "").strip() for field in _FIELDS if field.name not in ("from", "as")):
        return ""
    if FOLLOW in values:
        return command("read", short(topic), "--from", "latest", "--follow")
    if start in ("latest", "earliest"):
        return command("read", short(topic))
    return command("read", short(topic), "--from", time.isoformat()) if (time := parse_time(start)) else ""


def _follow(path: str, values: Values, search: Search | None) -> list[tuple[str, str]]:
    """Returns the link that starts or stops following. Only the newest messages change, so only they can be
    followed."""
    kept = {name: value for name, value in values.items() if value and name != FOLLOW}
    if FOLLOW in values:
        return [("Stop following", f"{path}?{urlencode(kept)}")]
    if search is None or not search.is_backward or "rest" in values:
        return []
    return [("Follow", f"{path}?{urlencode({**kept, FOLLOW: 'on'})}")]


def _with(values: Values, rest: str) -> str:
    kept = {name: value for name, value in values.items() if value and name not in ("rest", FOLLOW)}
    return urlencode({**kept, "rest": rest} if rest else kept)


def _summary(search: Search, stored: int, took_s: float, *, is_continued: bool) -> str:
    shards = number_of(len(search.left), "shard")
    order = ". Results are in approximate order of publish time" if len(search.left) > 1 else ""
    extent = "This is not the whole result" if is_continued or search.rest() else "This is the whole result"
    return (
        f"{extent}: {number_of(len(search.found), 'message')}. Searched {search.searched:,} of "
        f"{number_of(stored, 'message')} in {shards}, which took {took_s:.1f} s{order}"
    )


def _list(search: Search, values: Values, waiting: Mapping[MessageId, bool] | None) -> Section:
    none = "No message matches so far." if search.rest() else "No message matches."
    none = "No further message matches." if "rest" in values and not search.rest() else none
    letters = () if waiting is None else ("state", "reason")
    return Section(
        "",
        ("published (UTC)", "id", "key", "message", "size", *letters),
        [
            (*_row(one, decoding_of(values)), *(() if waiting is None else _letter(one, waiting)))
            for one in search.found
        ],
        none if search.searched else "There are no messages in this range.",
    )


def _letter(one: FoundMessage, waiting: Mapping[MessageId, bool]) -> tuple[Cell, Cell]:
    reason = Cell(dead_letter_origin(one.properties)[-1] or "-", is_code=True)
    if one.id not in waiting:
        return Cell("unknown", tone="muted"), reason
    if waiting[one.id]:
        return Cell("waiting", tone="warn", is_state=True), reason
    return Cell("republished or skipped", tone="muted", is_state=True), reason


def _row(one: FoundMessage, wanted: Decoding) -> Sequence[Cell]:
    if one.value and wanted in ("auto", "json"):
        text = decoded(one.value, "utf-8").text
    else:
        text = decoded(one.payload, "hex" if wanted == "hex" else "utf-8", one.size_bytes).text
    return (
        Cell(shown_time(one.time)),
        Cell(str(one.id), href=message_path(one.id)),
        Cell(decoded_key(one.key), is_code=True),
        Cell(text[:LINE_LENGTH] + "…" * (len(text) > LINE_LENGTH), is_code=True),
        measured(human_bytes(one.size_bytes)),
    )


def message_page(
    found: MessageLocation,
    message: Message | None,
    values: Values,
    remarks: Sequence[Remark],
    value: bytes | None = None,
) -> Page:
    """Builds the page of one message.

    Args:
        message: The message, or None if it was deleted or must not be shown.
        value: The payload decoded to JSON with its schema.
    """
    sections = [_places(found)]
    content, note, form = "", "", None
    if message is not None:
        wanted = decoding_of(values)
        if value is not None and wanted in ("auto", "json"):
            text = decoded(value, "json")
            note = "; ".join(filter(None, ["decoded with its schema", text.note]))
        else:
            text = decoded(message.payload, wanted)
            note = text.note
        content = text.text
        if "avro" in values or (value is None and is_binary(message.payload)):
            form = PageForm([_AVRO.filled(values)], "Decode")
        sections.append(_properties(message.properties))
    return Page(
        f"Message {found.id}",
        summary=_about(found, message, note),
        actions=[
            (f"Topic {short(found.topic)}", topic_path(found.topic)),
            *([] if message is None else _looks(found, message)),
        ],
        remarks=remarks,
        content=content,
        form=form,
        sections=sections,
        command=command("subscriptions", "locate", str(found.id)),
        is_live=False,
    )


def _looks(found: MessageLocation, message: Message) -> list[tuple[str, str]]:
    after = urlencode({"from": str(found.id)})
    return [
        ("Later messages", f"{messages_path(found.topic)}?{after}"),
        ("Show as hex", "?as=hex"),
        (f"Download {human_bytes(len(message.payload))}", f"{message_path(found.id)}/payload"),
    ]


def _about(found: MessageLocation, message: Message | None, note: str) -> str:
    if not found.stored:
        return "The message is no longer stored"
    if message is None:
        return f"Stored in topic {short(found.topic)}"
    key = "no key" if message.key is None else f"key {decoded_key(message.key)}"
    size = "a tombstone, which deletes the key" if message.deleted else human_bytes(len(message.payload))
    parts = [f"Published {shown_time(message.publish_time)} UTC", key, size, note]
    return ", ".join(filter(None, parts))


def _places(found: MessageLocation) -> Section:
    return Section(
        "Subscriptions",
        ("subscription", "state", "messages ahead", "consumer", "redelivery time (UTC)"),
        [_place(found.topic, one) for one in found.subscriptions],
        "No subscription receives this message.",
    )


def _place(topic: str, one: MessagePlace) -> Sequence[Cell]:
    return (
        Cell(one.subscription, href=subscription_path(topic, one.subscription)),
        Cell({"pending": "delivered, not yet acknowledged"}.get(one.state, one.state)),
        Cell("-", is_number=True) if one.state == "acknowledged" else number(one.before),
        Cell(one.consumer or "-"),
        Cell("-" if one.due is None else shown_time(one.due)),
    )


def _properties(properties: Mapping[str, str]) -> Section:
    rows = [(Cell(name, is_code=True), Cell(value, is_code=True)) for name, value in properties.items()]
    return Section("Properties", ("name", "value"), rows, "The message has no properties.")


def shown_time(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M:%S}.{time.microsecond // 1000:03}"
