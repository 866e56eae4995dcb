"""Handles the requests that list, set and delete the passwords of SCRAM users (`auth/passwords.py`).

The changes of one user are one metadata transaction, so they all take effect or none does.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from magnetar.auth.passwords import names_token, new_password, password_id
from magnetar.auth.static_tokens import SCRAM_ROUNDS, scram_keys
from magnetar.catalog.errors import operation_refused
from magnetar.kafka.handlers.native_admin import NativeCalls
from magnetar.kafka.handlers.sasl import is_private
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.principals import ANONYMOUS_USER
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata import listing
from magnetar.metadata.model.access_codec import decode_token, encode_token
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, MetadataStore, Operation, Put
from magnetar.node.rpc import Context
from magnetar.wire.names import InvalidName, check_name

if TYPE_CHECKING:
    from magnetar.auth.authorizer import AccessView

ALGORITHMS = {1: "sha256", 2: "sha512"}
"""The hash algorithm of each mechanism, by the mechanism's number in Kafka's messages."""

ITERATIONS_MAX = 16_384
"""The same limit as in Kafka."""
SALT_BYTES_MAX = 1_024


class ScramUserRequests:
    """The handlers for DescribeUserScramCredentials and AlterUserScramCredentials."""

    def __init__(self, access: AccessView, store: MetadataStore, keyspace: Keyspace, now_us: Callable[[], int]) -> None:
        self._access = access
        self._store = store
        self._keyspace = keyspace
        self._now_us = now_us

    def handlers(self) -> Handlers:
        return {
            ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: self._describe,
            ApiKey.ALTER_USER_SCRAM_CREDENTIALS: self._alter,
        }

    async def _describe(self, request: KafkaRequest) -> Response:
        async def describe(_context: Context) -> Message:
            found = await self._credentials()
            users = dict.fromkeys(user["name"] for user in request.body["users"] or ()) or sorted(found)
            return {"results": [_described(user, found.get(user, [])) async for user in in_slices(users)]}

        return {"results": []} | await NativeCalls(request, self._access.authorizer).outcome(describe)

    async def _credentials(self) -> dict[str, list[Message]]:
        """Reads the mechanisms of all users from the store, because another broker may just have changed them."""
        found = defaultdict(list)
        async for item in listing.items(self._store, self._keyspace.tokens_prefix()):
            token = decode_token(item.value)
            for mechanism, algorithm in ALGORITHMS.items():
                if token.is_password and (iterations := token.scram_keys(algorithm).rounds):
                    found[token.name].append({"mechanism": mechanism, "iterations": iterations})
        return {user: sorted(infos, key=lambda info: info["mechanism"]) for user, infos in found.items()}

    async def _alter(self, request: KafkaRequest) -> Response:
        calls, by_user = NativeCalls(request, self._access.authorizer), defaultdict(list)
        for change in request.body["deletions"] + request.body["upsertions"]:
            by_user[change["name"]].append(change)
        results = [
            {"user": user} | await calls.outcome(partial(self._change, request, user, changes))
            async for user, changes in in_slices(by_user.items())
        ]
        return {"results": results}

    async def _change(self, request: KafkaRequest, user: str, changes: Sequence[Message], context: Context) -> Message:
        """Applies the changes of one user, and returns the error fields if they are invalid. Raises RpcError."""
        if problem := _problem(user, changes):
            return problem
        if any(map(_sets_password, changes)):
            self._check_may_set(request)
        writes: list[Operation] = []
        for change in changes:
            algorithm = ALGORITHMS[change["mechanism"]]
            key = self._keyspace.token(password_id(user, algorithm))
            if _sets_password(change):
                keys = scram_keys(
                    bytes(change["salted_password"]), bytes(change["salt"]), change["iterations"], algorithm
                )
                password = new_password(user, algorithm, keys, context.caller.principal, self._now_us())
                writes.append(Put(key, encode_token(password)))
            elif await self._store.get(key) is None:
                return _error(ErrorCode.RESOURCE_NOT_FOUND, "the user has no password for this mechanism")
            else:
                writes.append(Delete(key))
        with ExitStack() as audits:
            for change in changes:
                # The audit log must not get the salted password, with which anyone could log in.
                shown = {"name": user, "mechanism": change["mechanism"], "deleted": not _sets_password(change)}
                audits.enter_context(request.context.auditing(shown))
            written = await self._store.txn([], writes)
        await self._access.applied(written.revision)
        return {}

    def _check_may_set(self, request: KafkaRequest) -> None:
        if not is_private(request.connection):
            raise operation_refused(
                "the credentials were sent in plain text, where others can read them: connect with TLS, and choose "
                "another password"
            )


def _described(user: str, infos: list[Message]) -> Message:
    missing = {} if infos else _error(ErrorCode.RESOURCE_NOT_FOUND, "the user has no SCRAM password")
    return {"user": user, "credential_infos": infos} | missing


def _sets_password(change: Message) -> bool:
    return "salted_password" in change


def _problem(user: str, changes: Sequence[Message]) -> Message | None:
    """Returns the error fields if the user's name or one of the changes is invalid."""
    try:
        check_name("user name", user)
    except InvalidName as error:
        return _error(ErrorCode.UNACCEPTABLE_CREDENTIAL, str(error))
    if names_token(user) or user == ANONYMOUS_USER:
        problem = "the user name is reserved for a token id or for anonymous clients: choose another name"
        return _error(ErrorCode.UNACCEPTABLE_CREDENTIAL, problem)
    mechanisms = {change["mechanism"] for change in changes}
    if not mechanisms <= ALGORITHMS.keys():
        return _error(ErrorCode.UNSUPPORTED_SASL_MECHANISM, "unknown mechanism: use SCRAM-SHA-256 or SCRAM-SHA-512")
    if len(mechanisms) < len(changes):
        return _error(ErrorCode.DUPLICATE_RESOURCE, "the request changes a password twice: remove one of the changes")
    problems = (_why_unacceptable(change) for change in changes if _sets_password(change))
    return next((_error(ErrorCode.UNACCEPTABLE_CREDENTIAL, problem) for problem in problems if problem), None)


def _why_unacceptable(change: Message) -> str:
    if not SCRAM_ROUNDS <= change["iterations"] <= ITERATIONS_MAX:
        return f"the number of iterations is invalid: use {SCRAM_ROUNDS} to {ITERATIONS_MAX}"
    if not 1 <= len(change["salt"]) <= SALT_BYTES_MAX:
        return f"the size of the salt is invalid: use 1 to {SALT_BYTES_MAX} bytes"
    if len(change["salted_password"]) != hashlib.new(ALGORITHMS[change["mechanism"]]).digest_size:
        return "the size of the salted password is invalid: compute it with the hash function of its mechanism"
    return ""


def _error(code: ErrorCode, message: str) -> Message:
    return {"error_code": code, "error_message": message}
