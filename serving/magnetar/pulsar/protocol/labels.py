"""Reads the metadata that a client attaches to a producer or a consumer, which only the statistics show.

Pure: this module does no I/O.
"""

from collections.abc import Iterable

from magnetar.wire.pulsar import commands_pb2 as pb

LABEL_BYTES_MAX = 1024
"""The limit for all names and values of one producer or consumer. The pairs beyond it are not shown."""


def labels_of(pairs: Iterable[pb.MessageProperty]) -> dict[str, str]:
    labels, size_bytes = {}, 0
    for pair in pairs:
        size_bytes += max(len(pair.name) + len(pair.value), 1)
        if size_bytes > LABEL_BYTES_MAX:
            break
        labels[pair.name.decode(errors="replace")] = pair.value.decode(errors="replace")
    return labels
