"""How each process of Magnetar starts: its parts are put together here, run until a signal, and stopped in order.

A broker, for example: `magnetar broker` (`cli/servers/broker.py`) calls `run_broker` in `broker.py`. That one joins the
cluster in the metadata store, connects to the bookies, and starts `magnetar.broker.broker.Broker`.

- `metadata.py`, `bookie.py`, `broker.py`: a role each, with the function that runs it.
- `standalone.py`: all of them in one process.
- `workers.py`: several brokers on one host, each in a process of its own.
- `process.py`: what all roles share: settings, signals, HTTP, joining a cluster, refusing to start.
- `connections.py`: how a role connects to bookies.
- `schedule_target.py`, `schedule_client.py`: how a broker publishes scheduled messages, with the client library.
- `child.py`: processes that another process of Magnetar starts. The command uses it, too.

Only this package imports all servers. The command imports it when it starts one, so that its other verbs need no server
code.
"""
