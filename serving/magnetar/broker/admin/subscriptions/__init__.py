"""The admin handlers for subscriptions. `lifecycle.py` creates, describes, seeks and deletes them."""
