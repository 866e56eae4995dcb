"""Starts rebalances automatically. Start with `balancer_task.py`."""
