"""The project's workers: those that `@worker` declares in `workers.py` modules, and one for each queue of tasks."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple, TypeVar

from django.conf import settings
from django.utils.module_loading import autodiscover_modules, import_string

from magnetar.client._tooling.consumers import Handler, check_worker, enclosed
from magnetar.client.app import SharedQueueConsumer
from magnetar.client.errors import InvalidArgument
from magnetar.integrations.django._connections import HandlerConnections
from magnetar.integrations.django._outage import Outage

HandlerT = TypeVar("HandlerT", bound=Callable[..., object])


class Worker(NamedTuple):
    """A consumer with its handler. A `concurrency` of None stands for the command's option."""

    consumer: SharedQueueConsumer[Any]
    handle: Handler
    concurrency: int | None = None

    @property
    def topics(self) -> list[str]:
        topic = self.consumer.topic
        return [topic] if isinstance(topic, str) else list(topic)

    def with_connections(self) -> Handler:
        outage = Outage(self.consumer)
        return outage.guarded(enclosed(self.handle, partial(HandlerConnections, outage)))


_declared: dict[SharedQueueConsumer[Any], Worker] = {}


def worker(consumer: SharedQueueConsumer[Any], *, concurrency: int | None = None) -> Callable[[HandlerT], HandlerT]:
    """Returns a decorator that makes a function the handler of a consumer, for `manage.py magnetar_worker`.

    Args:
        consumer: The result of `client.queue_consumer`.
        concurrency: The number of messages that are handled at the same time. None uses the command's option.

    Raises:
        InvalidArgument: An argument is invalid, or the consumer already has a handler.
    """
    if not isinstance(consumer, SharedQueueConsumer):
        raise InvalidArgument('@worker() takes a consumer: pass client.queue_consumer("TOPIC", subscription="NAME")')

    def register(handle: HandlerT) -> HandlerT:
        check_worker(handle, 1 if concurrency is None else concurrency, 0.0)
        if consumer in _declared:
            raise InvalidArgument(
                "this consumer already has a handler: declare a consumer with another subscription "
                f"(subscription=`{consumer.subscription}`)"
            )
        _declared[consumer] = Worker(consumer, handle, concurrency)
        return handle

    return register


def find_workers(names: Collection[str] = ()) -> list[Worker]:
    """Returns the workers with one of these subscriptions or topics, or all workers. Raises InvalidArgument."""
    autodiscover_modules("workers")
    found = [*_declared.values()]
    for alias, options in getattr(settings, "TASKS", {}).items():
        if hasattr(backend := import_string(options["BACKEND"]), "_magnetar_workers"):
            found += backend(alias, options)._magnetar_workers()
    known = {name for one in found for name in (one.consumer.subscription, *one.topics)}
    if not found:
        raise InvalidArgument("the project has no workers: use @worker in the module workers.py of an application")
    if unknown := sorted(set(names) - known):
        raise InvalidArgument(f"no worker has the subscription or topic {unknown[0]}: use {', '.join(sorted(known))}")
    return [one for one in found if not names or {one.consumer.subscription, *one.topics}.intersection(names)]
