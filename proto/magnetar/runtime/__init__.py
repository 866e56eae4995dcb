"""Small mechanisms that clients and servers share, such as the retry delays in `backoff.py`."""
