"""Reads archived topics into Apache Arrow directly from an object store, without a broker.

    from magnetar.archive import open_topic

    table = open_topic("s3://acme/streams", "orders").to_arrow().read_all()

This package needs the extra `archive`. Credentials come from the environment, and the cluster's grants do not apply.
"""

from magnetar.archive.topics import ArchivedTopic, TopicSummary, list_topics, open_topic

__all__ = ["ArchivedTopic", "TopicSummary", "list_topics", "open_topic"]
