"""The checks behind `magnetar cluster health`. Start with `checks.py`."""
