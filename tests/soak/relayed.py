"""An application that reaches only one broker, which relays its calls to the others."""

import re
import socket
from contextlib import suppress
from contextvars import ContextVar

import httpx
from soak.deployment import HOST
from soak.native import KEY_ORDERED, consume, publish
from soak.trial import Trial

from magnetar.client import EARLIEST
from magnetar.client._transport import rpc

RELAYS = ("broker0", "broker1")
"""The first one is never restarted, so its leaks show. The second one is killed while it relays."""
RELAYED_BYTES = re.compile(r'^magnetar_broker_relayed_bytes_total\{protocol="native"\} [1-9]', re.MULTILINE)

_reachable = ContextVar("reachable", default="")
"""If set, the only address that the clients of this task and of its descendants reach."""


async def relayed(trial: Trial) -> None:
    _install_firewall()
    for relay in RELAYS:
        account = trial.account(f"through-{relay}", "keyed")
        await trial.admin.topics.create(account.name, shards=len(trial.cluster.brokers))
        await trial.admin.subscriptions.create(account.name, "keyed", start=EARLIEST)
        token = _reachable.set(trial.cluster.at(f"{relay}-tls"))
        consume(trial, account, "keyed", KEY_ORDERED)
        publish(trial, account)
        _reachable.reset(token)
        _expect_relaying(trial, relay)


def _install_firewall() -> None:
    open_channel, refusing = rpc.open_channel, socket.socket()
    refusing.bind((HOST, 0))

    def open_or_refuse(address: str, *others: object) -> object:
        is_reachable = _reachable.get() in ("", address)
        return open_channel(address if is_reachable else f"{HOST}:{refusing.getsockname()[1]}", *others)

    rpc.open_channel = open_or_refuse


def _expect_relaying(trial: Trial, relay: str) -> None:
    async def check() -> None:
        async with trial.http() as http:
            async for _ in trial.ticks(stays=True):
                with suppress(httpx.TransportError):
                    if RELAYED_BYTES.search((await http.get(trial.cluster.metrics_url(relay))).text):
                        break
            else:
                trial.report("the relay was not checked", f"{relay} has relayed nothing")
        await trial.ending.wait()

    trial.sender(f"check that {relay} relays", check)
