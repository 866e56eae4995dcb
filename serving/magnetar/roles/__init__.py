"""Process startup: each Magnetar process is assembled here, runs until it receives a signal, and stops in order.

For example, `magnetar broker` (`cli/servers/broker.py`) calls `run_broker` in `broker.py`. That function joins the
cluster in the metadata store, connects to the bookies, and starts `magnetar.broker.broker.Broker`.

- `metadata.py`, `bookie.py`, `broker.py`: one role each, with the function that runs it.
- `standalone.py`: all roles in one process.
- `workers.py`: several brokers on one host, each in its own process.
- `process.py`: what all roles share: settings, signals, HTTP, joining a cluster, and startup errors.
- `connections.py`: how a role connects to bookies.
- `schedule_target.py`, `schedule_client.py`: how a broker publishes scheduled messages through the client library.
- `child.py`: processes that another Magnetar process starts. The CLI also uses this module.

This is the only package that imports all servers. The CLI imports it only when it starts a server, so that its other
subcommands load no server code.
"""
