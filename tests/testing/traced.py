"""A pytest plugin that turns the client's tracing on for every test: `pytest -p testing.traced tests/client`.

Spans are recorded, but no propagator adds their context to messages, because the tests compare properties.
"""

import pytest
from opentelemetry import propagate

from testing.spans import recorded_spans


@pytest.fixture(autouse=True)
def traced(monkeypatch):
    monkeypatch.setattr(propagate, "inject", lambda carrier: None)
    with recorded_spans():
        yield
