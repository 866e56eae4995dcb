"""Consuming from whole topics, above the fetchers of single shards. Start with `topic_consumer.py`.

`_fetcher/__init__.py` defines the terms that both packages use.
"""
