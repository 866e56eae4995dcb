"""The coordinator of Kafka consumer groups. Start with `coordinator.py`, then read `group.py`."""
