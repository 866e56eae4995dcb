"""Subjects, under which schemas are registered, and the topics whose rights count for them. Pure.

A subject is `<topic>-value` or `<topic>-key`, with `<tenant>/<namespace>/` before it unless the topic is in the
namespace of Kafka clients. One that is named after a record or a file counts as a topic of that name.
"""

from __future__ import annotations

from urllib.parse import quote, unquote

from magnetar.wire.names import InvalidName, TopicName

SUFFIXES = ("-value", "-key")


def checked_subject(name: str, namespace: str) -> tuple[str, str]:
    """The subject as it is stored, and its topic. `namespace`: of Kafka clients. Raises InvalidName."""
    subject = name.removeprefix(f"{namespace}/")
    for suffix in SUFFIXES:
        if subject.endswith(suffix) and subject != suffix:
            return subject, _topic(subject.removesuffix(suffix), namespace)
    return subject, _topic(subject, namespace)


def _topic(text: str, namespace: str) -> str:
    try:
        # Imported files of Protobuf are named with slashes.
        return str(TopicName.parse(text if text.count("/") == 2 else f"{namespace}/{text.replace('/', '.')}"))
    except InvalidName as error:
        raise InvalidName(f"a subject is named after a topic, such as orders-value: {error}") from None


def to_key(subject: str) -> str:
    """As a part of a key."""
    return quote(subject, safe="")


def from_key(part: str) -> str:
    return unquote(part)
