"""The errors of the schema registry, with the codes that Kafka's serialisers expect.

Pure: this module does no I/O.
"""

from enum import IntEnum


class RegistryCode(IntEnum):
    """A registry error code. Its first three digits are the HTTP status of the response."""

    FROM_WEB_PAGE = 403
    NO_PATH = 404
    NO_METHOD = 405
    BODY_TOO_LARGE = 413
    UNSUPPORTED_BODY = 415
    WRONG_HOST = 421
    NO_SUBJECT = 40401
    NO_VERSION = 40402
    NO_SCHEMA = 40403
    SUBJECT_DELETED = 40404
    SUBJECT_NOT_DELETED = 40405
    VERSION_DELETED = 40406
    VERSION_NOT_DELETED = 40407
    NO_SETTINGS = 40408
    INCOMPATIBLE = 409
    INVALID_SCHEMA = 42201
    INVALID_VERSION = 42202
    INVALID_COMPATIBILITY = 42203
    INVALID_MODE = 42204
    NOT_PERMITTED = 42205
    REFERENCED = 42206
    INVALID_SUBJECT = 42208
    TOO_LARGE = 42209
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


def no_schema(schema_id: int) -> SchemaProblem:
    return SchemaProblem(RegistryCode.NO_SCHEMA, f"there is no schema with this id (schema_id=`{schema_id}`)")
