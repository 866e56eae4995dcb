"""Receiving and acknowledging the messages of one shard. Start with `shard_fetcher.py`.

A subscription is either a *stream*, with one active consumer per shard and cumulative acknowledgements, or a *queue*,
whose messages go to any consumer and are acknowledged individually. The *ack floor* is the offset below which all
messages are acknowledged.

A fetcher *opens* its shard at the broker that owns it, and gets a *handle*: a number that identifies the fetcher on the
shared connection. It grants *credit*, which is the number of messages and bytes that the broker may deliver. The
application *takes* delivered messages from the receive queue.

A queue consumer *holds* a message until it acknowledges, *nacks* or *releases* it. Both a nack and a release cause a
redelivery, but only a nack counts as a failed attempt. A key-ordered queue keeps the order within each *slot*, which is
the 16-bit hash of a key.
"""
