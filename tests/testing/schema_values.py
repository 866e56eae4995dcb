"""Sends values through the client's codecs without a cluster, and sizes the property tests that do so."""

import os
from typing import Any

from hypothesis import HealthCheck, settings

from magnetar.client._schema.codecs import WriterSchema, values_of


def examples(count: int) -> settings:
    """Returns settings for `count` examples, multiplied by the environment variable EXAMPLES_FACTOR."""
    factor = int(os.environ.get("EXAMPLES_FACTOR", "1"))
    return settings(max_examples=count * factor, suppress_health_check=list(HealthCheck), database=None)


class Codec:
    """A producer and a separate consumer with the same schema."""

    def __init__(self, schema: Any) -> None:
        self._producer, self._consumer = values_of(schema), values_of(schema)
        self.schema = self._producer.schema
        self._writer = WriterSchema(self.schema, {})

    def write(self, value: Any) -> bytes:
        return self._producer.encoded(value)

    def read(self, data: bytes) -> Any:
        return self._consumer.decoded(self._writer, data)

    def round_trip(self, value: Any) -> Any:
        return self.read(self.write(value))
