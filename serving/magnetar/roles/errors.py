"""The errors that prevent a role from starting."""

from __future__ import annotations


class StandaloneError(Exception):
    """The standalone cannot start; the message names cause and remedy."""
