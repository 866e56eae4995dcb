"""The errors that prevent a role from starting."""

from __future__ import annotations


class StandaloneError(Exception):
    """The standalone server cannot start. The message gives the cause and the remedy."""
