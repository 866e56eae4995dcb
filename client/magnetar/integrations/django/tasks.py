"""A backend for Django's tasks interface: `django.tasks`, or its backport `django_tasks` before Django 6.

    TASKS = {"default": {"BACKEND": "magnetar.integrations.django.tasks.MagnetarBackend"}}

Each queue is a topic, and `manage.py magnetar_worker` runs the tasks. Results are not stored.
"""

import asyncio
import json
import logging
import os
import socket
import uuid
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import iscoroutinefunction
from traceback import format_exception
from typing import Any

import django
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS
from django.utils import timezone
from django.utils.module_loading import import_string

from magnetar.client import Backoff, DeadLetter, Message
from magnetar.client.app import SharedQueueConsumer
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import time_in_s
from magnetar.integrations.django._outbox import Outbox
from magnetar.integrations.django._settings import client
from magnetar.integrations.django._workers import Worker

if django.VERSION >= (6, 0):
    from django.tasks import base, signals
    from django.tasks.backends.base import BaseTaskBackend
else:
    from django_tasks import base, signals
    from django_tasks.backends.base import BaseTaskBackend

__all__ = ["MagnetarBackend"]

SUBSCRIPTION = "tasks"
OPTIONS = {
    "TOPIC_PREFIX": "tasks.",
    "OUTBOX": DEFAULT_DB_ALIAS,
    "ATTEMPTS": 1,
    "RETRY_DELAY": Backoff().first,
    "TIMEOUT": None,
}
DEPLOYMENT_MAX = timedelta(minutes=15)
"""How long a task that cannot be imported waits for a worker with newer code, before it fails."""
UNKNOWN_TASK_DELAY_S = 5.0

log = logging.getLogger("magnetar.django")


class MagnetarBackend(BaseTaskBackend):  # type: ignore[misc]
    """Enqueues tasks as messages. A task runs at least once, and a failed task becomes a dead letter.

    The keys of OPTIONS are:

    - OUTBOX: The alias of the database in whose transactions tasks are enqueued. None sends them directly.
    - TOPIC_PREFIX: The text before a queue's name in the name of its topic.
    - ATTEMPTS: How often a task that raises an exception is run.
    - RETRY_DELAY: Seconds before the second attempt. The delay doubles with each attempt, up to 10 minutes.
    - TIMEOUT: Seconds after which an attempt fails. A coroutine is cancelled, but a plain function keeps running.
    """

    supports_defer = True
    supports_async_task = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if unknown := [key for key in self.options if key not in OPTIONS]:
            raise ImproperlyConfigured(f"TASKS has the unknown option {unknown[0]!r}: use {', '.join(OPTIONS)}")
        if not self.queues:
            raise ImproperlyConfigured(
                "QUEUES in TASKS must not be empty, because workers need the names of the queues"
            )
        self._options: dict[str, Any] = OPTIONS | self.options
        try:
            limit = self._options["TIMEOUT"]
            self._timeout_s = None if limit is None else time_in_s("TIMEOUT in TASKS", limit)
        except InvalidArgument as error:
            raise ImproperlyConfigured(str(error)) from None

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Stores a call of a task, and returns its `TaskResult`, whose status stays READY."""
        self.validate_task(task)
        result = self._result(task, str(uuid.uuid4()), timezone.now(), args, kwargs)
        call = {"id": result.id, "task": task.module_path, "args": result.args, "kwargs": result.kwargs}
        _check_keys([result.args, result.kwargs])
        payload, topic = json.dumps(call).encode(), self._topic(task.queue_name)
        options: dict[str, Any] = {"event_time": _aware(result.enqueued_at), "properties": {"task": task.module_path}}
        if task.run_after is not None:
            options["deliver_at"] = _aware(task.run_after)
        if (database := self._options["OUTBOX"]) is None:
            client.producer(topic).send(payload, **options)
        else:
            Outbox(topic, using=database).send(payload, **options)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _topic(self, queue: str) -> str:
        return f"{self._options['TOPIC_PREFIX']}{queue}"

    def _result(self, task: Any, id: str, enqueued_at: datetime | None, args: Any, kwargs: Any) -> Any:
        return base.TaskResult(
            task=task,
            id=id,
            status=base.TaskResultStatus.READY,
            enqueued_at=enqueued_at,
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )

    def _magnetar_workers(self) -> list[Worker]:
        delay_s = self._options["RETRY_DELAY"]
        options: dict[str, Any] = {
            "dead_letter": DeadLetter(after=self._options["ATTEMPTS"]),
            "redelivery": Backoff(delay_s, max(delay_s, Backoff().last)),
            "ack_timeout": self._timeout_s,
        }
        consumers: dict[str, SharedQueueConsumer[Any]] = {
            queue: client.queue_consumer(self._topic(queue), subscription=SUBSCRIPTION, **options)
            for queue in sorted(self.queues)
        }
        return [Worker(consumer, partial(self._run, queue, consumer)) for queue, consumer in consumers.items()]

    def _run(self, queue: str, consumer: SharedQueueConsumer[Any], message: Message[Any]) -> None:
        """Runs the task of a message, and sends Django's signals. Raises the task's exception."""
        call = json.loads(message.payload)
        try:
            task = import_string(call["task"])
        except ImportError as error:
            # During a deployment, a new web server can enqueue a task that this worker does not have yet.
            if datetime.now(UTC) - message.publish_time >= DEPLOYMENT_MAX:
                raise
            log.warning("a task cannot be imported, and waits for a newer worker (task=`%s`): %s", call["task"], error)
            consumer.postpone(message, UNKNOWN_TASK_DELAY_S)
            return
        if not isinstance(task, base.Task):
            raise InvalidArgument(f"a message names a function that is not a task (task=`{call['task']}`)")
        task, time = task.using(queue_name=queue, backend=self.alias), message.event_time
        enqueued_at = time if time is None or settings.USE_TZ else timezone.make_naive(time)
        now = timezone.now()
        result = replace(
            self._result(task, call["id"], enqueued_at, call["args"], call["kwargs"]),
            status=base.TaskResultStatus.RUNNING,
            started_at=now,
            last_attempted_at=now,
            # Django counts attempts by this list. The workers of earlier deliveries are not known.
            worker_ids=[*[""] * message.redelivery_count, f"{socket.gethostname()}-{os.getpid()}"],
        )
        signals.task_started.send(type(self), task_result=result)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        try:
            value = self._call(task, [*context, *result.args], result.kwargs)
        except BaseException as error:
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            result.errors.append(base.TaskError(exception_class_path=path, traceback="".join(format_exception(error))))
            self._finished(result, base.TaskResultStatus.FAILED, None)
            raise
        self._finished(result, base.TaskResultStatus.SUCCESSFUL, value)

    def _call(self, task: Any, args: list[Any], kwargs: dict[str, Any]) -> object:
        """Cancels a coroutine at the time limit. The worker cannot do that, because it sees only this thread."""
        if self._timeout_s is None or not iscoroutinefunction(task.func):
            return task.call(*args, **kwargs)

        async def limited() -> object:
            async with asyncio.timeout(self._timeout_s):
                return await task.acall(*args, **kwargs)

        return async_to_sync(limited)()

    def _finished(self, result: Any, status: Any, value: object) -> None:
        finished = replace(result, status=status, finished_at=timezone.now())
        object.__setattr__(finished, "_return_value", value)  # Django's own backends set it in the same way.
        signals.task_finished.send_robust(type(self), task_result=finished)


def _aware(time: datetime) -> datetime:
    return time.astimezone(UTC) if timezone.is_aware(time) else timezone.make_aware(time)


def _check_keys(value: object) -> None:
    """Raises TypeError for a dict key that JSON would turn into a string."""
    if isinstance(value, dict):
        if odd := [key for key in value if not isinstance(key, str)]:
            raise TypeError(f"the keys of a dict in a task's arguments must be strings: use str() (key=`{odd[0]!r}`)")
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            _check_keys(item)
