"""An object store in a bucket of Amazon S3, Google Cloud Storage, Azure Blob Storage or a compatible service.

This is the only module that needs obstore, which takes the credentials from the environment.
"""

import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import AzureStore, GCSStore, S3Store

from magnetar.tier.store import ObjectInfo, ObjectMissing, StoreUnavailable
from magnetar.v1.tier_pb2 import TierLocation

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import AzureConfig, ClientConfig, GCSConfig, RetryConfig, S3Config

REQUEST_TIMEOUT = timedelta(seconds=120)
RETRIES = 3
"""The number of immediate retries of a request.

They cover the case that the server has closed a pooled connection. Callers handle longer outages.
"""
PAGE_OBJECTS = 1_000
REASON_LENGTH_MAX = 400

_NO_BUCKET = re.compile(r"<Code>(NoSuchBucket|ContainerNotFound)</Code>")
_DISCONNECTED = re.compile("ConnectionReset|BrokenPipe")
_ERRORS = (BaseError, OSError, ValueError)


class BucketStore:
    """A `BrowsableStore` below the URL of a location. The constructor raises ValueError for invalid settings."""

    def __init__(self, location: TierLocation) -> None:
        try:
            self._client = _client(location)
        except _ERRORS as error:
            raise ValueError(_reason(error)) from None

    async def create(self, name: str, data: bytes) -> bool:
        with _translating_errors():
            for _ in range(RETRIES):  # obstore does not repeat a conditional request that it has begun to send.
                try:
                    return await self._create(name, data)
                except BaseError as error:
                    if not _DISCONNECTED.search(str(error)):
                        raise
                # If the object already exists, a server may close the connection instead of receiving the rest of the
                # upload. So check whether it exists.
                with suppress(FileNotFoundError):
                    await self._client.head_async(name)
                    return False
            return await self._create(name, data)

    async def _create(self, name: str, data: bytes) -> bool:
        try:
            await self._client.put_async(name, data, mode="create", use_multipart=False)
        except AlreadyExistsError:
            # S3 also reports this error if a concurrent upload is in progress, and that upload may still fail. Check
            # that the object really exists.
            await self._client.head_async(name)
            return False
        return True

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        options: GetOptions = {}
        if length is not None:
            options["range"] = start, start + max(length, 1)  # HTTP has no empty ranges.
        elif start:
            options["range"] = {"offset": start}
        with _translating_errors():
            try:
                response = await self._client.get_async(name, options=options)
                return (await response.bytes_async()).to_bytes()[:length]
            except FileNotFoundError as error:
                if _NO_BUCKET.search(str(error)):
                    raise
                raise ObjectMissing(name) from None
            except BaseError as error:
                # A range that begins at or beyond the end is an error in HTTP.
                if "range" in str(error).lower() and (await self._client.head_async(name))["size"] <= start:
                    return b""
                raise

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        with _translating_errors():
            async for page in self._client.list(prefix or None, chunk_size=PAGE_OBJECTS):
                for found in page:
                    yield ObjectInfo(found["path"], found["size"], round(found["last_modified"].timestamp() * 1e6))

    async def folders(self, prefix: str) -> Sequence[str]:
        with _translating_errors():
            found = await self._client.list_with_delimiter_async(prefix or None)
        return sorted({path.rpartition("/")[2] for path in found["common_prefixes"]})

    async def delete(self, name: str) -> None:
        with _translating_errors():
            try:
                await self._client.delete_async(name)
            except FileNotFoundError as error:
                if _NO_BUCKET.search(str(error)):
                    raise


def _client(location: TierLocation) -> S3Store | GCSStore | AzureStore:
    url, endpoint = urlsplit(location.url), location.endpoint.rstrip("/")
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", url.netloc):
        raise ValueError("a bucket name has only letters, digits, '.', '_' and '-'")
    if not re.fullmatch(r"[A-Za-z0-9._~:/\[\]-]*", endpoint):
        raise ValueError("the endpoint has characters that a URL cannot have")
    prefix = unquote(url.path).strip("/") or None
    options: ClientConfig = {"allow_http": location.allow_http, "timeout": REQUEST_TIMEOUT}
    retries: RetryConfig = {
        "max_retries": RETRIES,
        "retry_timeout": timedelta(seconds=5),
        "backoff": {"init_backoff": timedelta(milliseconds=20), "max_backoff": timedelta(seconds=1), "base": 3},
    }
    if url.scheme == "gs":
        google: GCSConfig = {"base_url": endpoint} if endpoint else {}
        return GCSStore(url.netloc, prefix=prefix, config=google, client_options=options, retry_config=retries)
    if url.scheme == "az":
        azure: AzureConfig = {"endpoint": endpoint} if endpoint else {}
        return AzureStore(url.netloc, prefix=prefix, config=azure, client_options=options, retry_config=retries)
    # The variable AWS_ENDPOINT_URL_S3 would take precedence over `endpoint` alone.
    s3: S3Config = {"endpoint": endpoint, "aws_endpoint_url_s3": endpoint} if endpoint else {}
    s3["disable_bulk_delete"] = True  # Some compatible services lack that request.
    if location.region:
        s3["region"] = location.region
    return S3Store(url.netloc, prefix=prefix, config=s3, client_options=options, retry_config=retries)


@contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except _ERRORS as error:
        raise StoreUnavailable(f"the request to the bucket failed: {_reason(error)}") from None


def _reason(error: Exception) -> str:
    """Returns the cause in one line, without query strings and response details, which can contain credentials."""
    summary, _, details = str(error).partition("Debug source:")
    if response := re.search(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", summary, re.DOTALL):
        summary = f"{response[1]}: {response[2]}"
    elif cause := re.search(r'message: "([^"]+)"', details):
        summary = f"{cause[1]}: {summary}"
    return " ".join(re.sub(r"\?\S+", "", summary).split())[:REASON_LENGTH_MAX]
