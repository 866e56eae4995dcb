"""Restores topics to an earlier time, and erases deleted topics. Start with `restore_task.py`."""
