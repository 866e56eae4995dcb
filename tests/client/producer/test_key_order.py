"""The waves in which a producer sends messages whose keys must stay in order."""

from hypothesis import given
from hypothesis import strategies as st

from magnetar.client._producer.batching import Batching, PendingBatches, cost_of, properties_size
from magnetar.client._producer.key_order import OrderedMessage, waves
from magnetar.client._producer.scheduled import scheduled_properties
from magnetar.wire.idempotency import IDEMPOTENCY_KEY, fingerprint

MESSAGES = st.builds(
    OrderedMessage,
    payload=st.integers(0, 3000).map(bytes),
    key=st.sampled_from([None, b"a", b"b" * 500]),
    properties=st.none() | st.dictionaries(st.text("ab", max_size=5), st.just("")),
    event_time=st.none(),
    idempotency_key=st.sampled_from(["1", "2", "3", "4", "\N{SNOWMAN}" * 85]),
    due_us=st.just(1 << 60),
)


@given(st.lists(MESSAGES, min_size=1, max_size=30), st.integers(1, 10), st.integers(1, 20_000))
def test_each_wave_forms_one_batch(messages, max_messages, max_bytes):
    batching = Batching(max_messages=max_messages, max_bytes=max_bytes)
    found = list(waves(messages, batching))
    assert [index for wave in found for index in wave] == list(range(len(messages)))
    for wave in found:
        pending, batches = PendingBatches(0, batching, lambda _: None), set()
        for payload, key, properties, _, idempotency_key, due_us in messages[wave.start : wave.stop]:
            properties = scheduled_properties(payload, properties, due_us) | {IDEMPOTENCY_KEY: idempotency_key}
            cost = cost_of(len(payload), key, properties_size(properties), 1)
            own = fingerprint(0, key, idempotency_key.encode())
            batches.add(batch := pending.idempotent_batch_for(cost, own, 0))
            batch.add_fingerprint(own, batch.append(cost, payload, key, 0, properties, 1), 0)
        assert len(batches) == 1
