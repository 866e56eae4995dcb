"""The metadata server, which offers the embedded store through etcd's API. Start with `server.py`.

Tests send the same requests to this server and to etcd. There is one intentional difference: a transaction that puts a
key and also deletes it through an open-ended range gets a duplicate key error. etcd does not check for this case, and
some such transactions crash it.
"""
