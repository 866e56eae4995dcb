"""One client for the life of a process, for web applications and their workers.

    from magnetar.client.app import shared

    orders = shared().producer("orders", schema=Order)
    billing = shared().queue_consumer("orders", subscription="billing", schema=Order)

    orders.send(order)  # In a request.
    shared().run({billing: charge})  # In the worker process.

Producers and consumers can be declared at import time, because nothing connects before it is used. The calls block, and
can be made from any thread.
"""

from magnetar.client.app._client import SharedClient, shared
from magnetar.client.app._consumer import SharedQueueConsumer
from magnetar.client.app._producer import SharedProducer
from magnetar.client.app._reader import SharedReader

__all__ = ["SharedClient", "SharedProducer", "SharedQueueConsumer", "SharedReader", "shared"]
