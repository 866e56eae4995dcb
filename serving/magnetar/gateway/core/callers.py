"""The gateway's connections to the cluster. Each token has its own client, so the brokers authorize every request."""

import os
import re
from contextlib import AbstractAsyncContextManager

from magnetar.client import Client, NotAuthenticated, connect
from magnetar.gateway.core.pool import Pool
from magnetar.gateway.settings import Settings

TOKEN_CHARACTERS_MAX = 12 << 10
"""The size of the largest token that the client passes on to a broker."""

_BEARER = re.compile(r"bearer +([\w.~+=-]+)", re.ASCII | re.IGNORECASE)


def client_for(settings: Settings, token: str) -> Client:
    """Creates a client with the caller's token, or an anonymous client. Raises InvalidArgument for bad settings."""
    # The empty context file keeps `connect` from taking a token or certificate from the gateway's environment. With
    # those credentials, a caller without a token would act as the operator.
    return connect(
        settings.servers,
        timeout=settings.timeout_s,
        ca=settings.ca,
        token=(lambda: token) if token else None,
        context=os.devnull,
    )


class Callers:
    """Provides the client of each caller."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        limits = settings.limits
        self.pool: Pool[Client] = Pool(
            "clients",
            limits.producers + limits.queues + limits.streams,
            limits.idle_s,
            is_broken=lambda error: isinstance(error, NotAuthenticated),
        )

    def token_of(self, authorization: str) -> str:
        """Returns the token in an Authorization header, or "" for an anonymous caller. Raises NotAuthenticated."""
        if not authorization or self._settings.ca is None:
            return ""
        if (found := _BEARER.fullmatch(authorization.strip())) is None:
            raise NotAuthenticated("the Authorization header must have the form `Bearer TOKEN`")
        if len(found[1]) > TOKEN_CHARACTERS_MAX:
            raise NotAuthenticated(
                "the token is too long: let the identity provider put fewer groups into it "
                f"(characters=`{len(found[1])}` max=`{TOKEN_CHARACTERS_MAX}`)"
            )
        return found[1]

    def client(self, token: str) -> AbstractAsyncContextManager[Client]:
        return self.pool.use(token, lambda: client_for(self._settings, token))
