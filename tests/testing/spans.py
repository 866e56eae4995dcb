"""Turns the client's tracing on and collects the spans with OpenTelemetry's SDK."""

from collections.abc import Iterator
from contextlib import contextmanager

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from magnetar.integrations import tracing

FOREIGN_TRACE, FOREIGN_SPAN = 0x1234, 0x56
FOREIGN = {"traceparent": f"00-{FOREIGN_TRACE:032x}-{FOREIGN_SPAN:016x}-01", "tracestate": "shop=1"}
"""The trace context of another program."""


class Spans:
    def __init__(self) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = self.provider.get_tracer("test")

    @property
    def all(self) -> list[ReadableSpan]:
        """The finished spans, in the order in which they ended."""
        return list(self._exporter.get_finished_spans())

    def named(self, prefix: str) -> list[ReadableSpan]:
        return [span for span in self.all if span.name.startswith(prefix)]


@contextmanager
def recorded_spans() -> Iterator[Spans]:
    spans = Spans()
    tracing.instrument(spans.provider)
    try:
        yield spans
    finally:
        tracing.uninstrument()
