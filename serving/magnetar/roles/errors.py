"""The errors that prevent a role from starting."""


class StandaloneError(Exception):
    """The standalone server cannot start. The message gives the cause and the remedy."""
