"""The broker's listeners, and the checks that every call passes. Start with `listeners.py` and `interceptor.py`."""
