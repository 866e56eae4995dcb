"""`magnetar kafka compare`, which checks a migration from Kafka. Read `comparison.py` first."""
