"""The memory that large requests from Kafka clients share while they are received and handled.

There are two budgets: `prompt` for requests that make normal progress, and a second one for slow requests.

1. A request reserves its full size from the `prompt` budget before it is read, so every request that has started to
   arrive can be completed. While the budget is exhausted, new requests wait. The exception is a request from a host
   that holds none of the budget (`broker_api/turns.py`). Without this exception, one host could block all other hosts
   by announcing large requests.
2. A request that has not fully arrived after PROMPT_S releases its reservation, because a few slow clients would
   otherwise block all other clients. From then on, the bytes that have arrived count against the budget for slow
   requests.
3. A connection's complete requests also move to the slow budget if its client causes them to wait for PROMPT_S. That
   happens if the client does not read its responses, or if the requests are queued behind a waiting request such as a
   Fetch. Requests that are queued behind a Produce stay in `prompt`, because in that case the broker is slow, not the
   client.
4. If slow requests exceed their budget, the broker closes the largest connection of the client that holds the most
   bytes. That client reconnects and retries the request. A slow client is therefore never disconnected while another
   client holds more memory.
5. Once decoded into objects, a large request takes many times its wire size. Only a few such requests are therefore
   handled at once, and `long_requests` shares the permits fairly among clients.
6. A request above HUGE_BYTES would use up either budget. It waits for one of the `turns` instead, and keeps that turn
   until it has been handled.
"""

import math

from magnetar.broker_api.network.iteration_budget import IterationBudget
from magnetar.broker_api.network.slow_requests import SlowRequests
from magnetar.broker_api.turns import Turns
from magnetar.kafka.network.fair_semaphore import FairSemaphore
from magnetar.kafka.network.response_memory import UnreadResponses

PROMPT_BYTES_MAX = 64 << 20
"""The size of the `prompt` budget. Hosts that hold none of it may fill it up to twice this size."""
SLOW_BYTES_MAX = 64 << 20
PROMPT_S = 1.0
PIPELINED_PER_ITERATION = 64
LONG_REQUESTS_MAX = 4


class RequestMemory(SlowRequests):
    """The budgets that all connections share."""

    def __init__(self, prompt_bytes_max: int = PROMPT_BYTES_MAX, slow_bytes_max: int = SLOW_BYTES_MAX) -> None:
        self.prompt = Turns(math.inf, prompt_bytes_max, times_arrival=False)
        self.turns = Turns()
        self.long_requests = FairSemaphore(LONG_REQUESTS_MAX)
        self.iteration = IterationBudget(PIPELINED_PER_ITERATION)
        self.unread_responses = UnreadResponses()
        super().__init__(slow_bytes_max)
