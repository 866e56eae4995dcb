"""The errors of the schema registry, with the codes that Kafka's serialisers expect.

Pure: this module does no I/O.
"""

from __future__ import annotations

from enum import IntEnum


class RegistryCode(IntEnum):
    """A registry error code. Its first three digits are the HTTP status of the response."""

    NO_PATH = 404
    NO_SUBJECT = 40401
    NO_VERSION = 40402
    NO_SCHEMA = 40403
    SUBJECT_NOT_DELETED = 40405
    VERSION_NOT_DELETED = 40407
    NO_SETTINGS = 40408
    INCOMPATIBLE = 409
    INVALID_SCHEMA = 42201
    INVALID_VERSION = 42202
    INVALID_COMPATIBILITY = 42203
    INVALID_MODE = 42204
    INVALID_SUBJECT = 42208
    STORE = 50001
    NOT_READY = 50301

    @property
    def status(self) -> int:
        return int(str(self.value)[:3])


class SchemaProblem(Exception):
    """A registry request failed. The message is one line that gives the cause and the remedy."""

    def __init__(self, code: RegistryCode, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
