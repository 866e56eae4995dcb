"""Lets a tracing library observe the producers and handlers of this process."""

from functools import partial

from magnetar.client._core import hooks
from magnetar.client._senders.traced import SendHooks, TracedProducer


def install_hooks(sends: SendHooks, messages: hooks.MessageHooks) -> None:
    """Reports the processing of every message, and the calls of producers that are created from now on."""
    hooks.producer_class, hooks.messages = partial(TracedProducer, sends), messages


def remove_hooks() -> None:
    """Ends the reports. Existing producers keep their hooks."""
    hooks.producer_class = hooks.messages = None
