"""The records of topics: their layouts, policies, subscriptions and producer names. Start with `topics.py`."""
