"""Maps subjects, under which schemas are registered, to the topics whose permissions apply to them.

A subject is `<topic>-value` or `<topic>-key`, prefixed with `<tenant>/<namespace>/` unless the topic is in the
namespace that Kafka clients use. A subject that is named after a record or a file is treated as a topic of that name,
with `_` in place of each character that a topic name cannot have.

Pure: this module does no I/O.
"""

import re
from urllib.parse import quote, unquote

from magnetar.wire.names import NAME_LENGTH_MAX, InvalidName, TopicName

PULSAR_CONTEXT = ":.pulsar:"
"""Precedes a topic in the subject of Pulsar's clients. Other contexts are refused, so no other subject can begin so."""
SUFFIXES = ("-value", "-key")
DEFAULT_CONTEXT = ":.:"
SUBJECT_CHARACTERS_MAX = 800

_CONTROL = re.compile("[\\x00-\\x1f\\x7f-\\x9f\\ud800-\\udfff]")
_NOT_IN_TOPICS = re.compile(r"^[.-]|[^A-Za-z0-9_.-]")


def checked_subject(name: str, namespace: str) -> tuple[str, str]:
    """Returns the subject's stored name and its topic. `namespace` is the Kafka namespace. Raises InvalidName."""
    if name.startswith(PULSAR_CONTEXT) and (topic := _topic(name.removeprefix(PULSAR_CONTEXT), namespace)):
        return PULSAR_CONTEXT + topic.removeprefix(f"{namespace}/"), topic
    subject = name.removeprefix(DEFAULT_CONTEXT).removeprefix(f"{namespace}/")
    if not 0 < len(subject) <= SUBJECT_CHARACTERS_MAX or _CONTROL.search(subject):
        raise InvalidName(f"a subject must have 1 to {SUBJECT_CHARACTERS_MAX} characters, and no control characters")
    if subject.startswith((":.", ":*:")):
        raise InvalidName("schema contexts are not supported: remove the context from the subject")
    text = _without_suffix(subject)
    if topic := _topic(text, namespace):
        return subject, topic
    prefix, _, last = text.rpartition("/")
    if prefix.count("/") != 1 or not _topic(f"{prefix}/_", namespace):
        prefix, last = namespace, text.replace("/", ".")
    return subject, f"{prefix}/{_NOT_IN_TOPICS.sub('_', last)[:NAME_LENGTH_MAX] or '_'}"


def _without_suffix(subject: str) -> str:
    suffix = next((one for one in SUFFIXES if subject.endswith(one) and subject != one), "")
    return subject.removesuffix(suffix)


def _topic(text: str, namespace: str) -> str:
    """Returns the full topic name, or "" if it is invalid."""
    try:
        # A subject may be named after an imported Protobuf file, whose name can contain slashes.
        return str(TopicName.parse(text if text.count("/") == 2 else f"{namespace}/{text.replace('/', '.')}"))
    except InvalidName:
        return ""


def to_key(subject: str) -> str:
    """Encodes the subject for use in a metadata key."""
    return quote(subject, safe="")


def from_key(part: str) -> str:
    return unquote(part)
