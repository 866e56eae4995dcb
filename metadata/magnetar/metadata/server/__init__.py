"""The metadata server, which offers the embedded store through etcd's API. Start with `server.py`."""
