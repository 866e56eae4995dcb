"""Requests and their replies. Read `caller.py` first.

1. Each principal has one reply topic for each topic to which it sends requests (`wire/names.py`). All its processes
   share that topic, so deployments and forks leave nothing behind.
2. A caller reads its reply topic from the end before it sends a request, which is an ordinary message with an address.
3. A worker publishes the reply before it acknowledges the request. After a crash, the job runs and replies again.
4. Each request has a random id, and the caller takes the first reply with that id. It drops all others.
"""
