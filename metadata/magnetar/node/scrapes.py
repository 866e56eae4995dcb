"""Controls who may read /metrics, which reveals topic and subscription names. Probes need no permission."""

from __future__ import annotations

import hmac
from collections.abc import Callable
from pathlib import Path

from magnetar.node.authorization import bearer_token

TOKEN_BYTES_MAX = 4 << 10


class Scrapes:
    """Decides whether a metrics scrape is allowed.

    Args:
        token_file: The file with the token that a scrape must present over HTTPS; None if no token is needed.
        is_enforced: Returns whether access is enforced. While it is, metrics are not sent in plaintext.
    """

    def __init__(self, token_file: Path | None = None, is_enforced: Callable[[], bool] = lambda: False) -> None:
        self._token_file = token_file
        self._is_enforced = is_enforced

    def refusal(self, *, is_encrypted: bool, authorization: str) -> tuple[int, str] | None:
        """Returns an HTTP status and a one-line reason, or None if the scrape is allowed."""
        if not is_encrypted and (self._token_file is not None or self._is_enforced()):
            return 403, "metrics are not sent in plain text: scrape them by https"
        if self._token_file is None:
            return None
        try:
            with self._token_file.open("rb") as opened:
                token = opened.read(TOKEN_BYTES_MAX).strip()
        except OSError as error:
            return 503, f"metrics_token_file cannot be read: {(error.strerror or '').lower()}"
        given = bearer_token([("authorization", authorization)])
        if token and hmac.compare_digest(given.encode(), token):
            return None
        return 401, "metrics need the token in metrics_token_file: `Authorization: Bearer TOKEN`"
