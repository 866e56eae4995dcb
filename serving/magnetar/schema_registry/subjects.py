"""Maps subjects, under which schemas are registered, to the topics whose permissions apply to them.

A subject is `<topic>-value` or `<topic>-key`, prefixed with `<tenant>/<namespace>/` unless the topic is in the
namespace that Kafka clients use. A subject that is named after a record or a file is treated as a topic of that name.

Pure: this module does no I/O.
"""

from __future__ import annotations

from urllib.parse import quote, unquote

from magnetar.wire.names import InvalidName, TopicName

SUFFIXES = ("-value", "-key")


def checked_subject(name: str, namespace: str) -> tuple[str, str]:
    """Returns the subject's stored name and its topic. `namespace` is the Kafka namespace. Raises InvalidName."""
    subject = name.removeprefix(f"{namespace}/")
    for suffix in SUFFIXES:
        if subject.endswith(suffix) and subject != suffix:
            return subject, _topic(subject.removesuffix(suffix), namespace)
    return subject, _topic(subject, namespace)


def _topic(text: str, namespace: str) -> str:
    try:
        # The names of imported Protobuf files contain slashes.
        return str(TopicName.parse(text if text.count("/") == 2 else f"{namespace}/{text.replace('/', '.')}"))
    except InvalidName as error:
        raise InvalidName(f"a subject is named after a topic, such as orders-value: {error}") from None


def to_key(subject: str) -> str:
    """Encodes the subject for use in a metadata key."""
    return quote(subject, safe="")


def from_key(part: str) -> str:
    return unquote(part)
