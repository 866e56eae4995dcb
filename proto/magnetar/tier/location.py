"""Validates the location of an object store, and opens the store."""

import re
from pathlib import Path
from urllib.parse import SplitResult, unquote, urlsplit

from magnetar.runtime.extras import install_command
from magnetar.tier.folder import FolderStore
from magnetar.tier.store import BrowsableStore
from magnetar.v1.tier_pb2 import TierLocation

BUCKET_SCHEMES = ("s3", "gs", "az")
URL_LENGTH_MAX = 1024


class InvalidLocation(ValueError):
    """A location cannot be used. The message never repeats the URL, which may contain a secret."""


def check_location(location: TierLocation) -> None:
    """Raises InvalidLocation if the location is malformed, contains credentials, or uses HTTP without permission."""
    url = _split("URL", location.url)
    if url.scheme == "file":
        if url.netloc or not url.path.startswith("/"):
            raise InvalidLocation("a folder needs an absolute path: use the form file:///var/lib/archive")
        if location.region or location.endpoint:
            raise InvalidLocation("a folder has no region or endpoint: remove these options")
    elif url.scheme not in BUCKET_SCHEMES or not url.netloc:
        raise InvalidLocation("the URL names no store: use s3://BUCKET, gs://BUCKET, az://CONTAINER or file:///FOLDER")
    if not re.fullmatch(r"[A-Za-z0-9_-]{0,64}", location.region):
        raise InvalidLocation("the region is not valid: use a name such as eu-west-1")
    if location.endpoint:
        endpoint = _split("endpoint", location.endpoint)
        if endpoint.scheme not in ("http", "https") or not endpoint.hostname:
            raise InvalidLocation("the endpoint is not valid: use the form https://HOST:PORT")
        if endpoint.scheme == "http" and not location.allow_http:
            raise InvalidLocation("the endpoint is not encrypted: use https, or confirm it with --allow-http")


def _split(kind: str, text: str) -> SplitResult:
    if len(text) > URL_LENGTH_MAX or not unquote(text).isprintable():
        raise InvalidLocation(f"the {kind} must have at most {URL_LENGTH_MAX} characters, and no control characters")
    try:
        url = urlsplit(text)
        # Reading the port raises ValueError for a URL such as s3://KEY:SEC/RET@bucket. The check for credentials below
        # would miss such a URL, because the slash ends the host part before the @.
        _ = url.port
    except ValueError:
        raise InvalidLocation(f"the {kind} cannot be parsed: check its host and port") from None
    if "@" in url.netloc or url.query or url.fragment:
        raise InvalidLocation(f"the {kind} must not contain credentials or parameters: set them in the environment")
    if ".." in unquote(url.path).split("/"):
        raise InvalidLocation(f"the {kind} must not contain `..`: give the full path")
    return url


def open_store(location: TierLocation) -> BrowsableStore:
    """Returns a store with its own connections, without making a request. Raises InvalidLocation."""
    check_location(location)
    url = urlsplit(location.url)
    if url.scheme == "file":
        return FolderStore(Path(unquote(url.path)))
    try:
        from magnetar.tier.bucket import BucketStore
    except ImportError:
        raise InvalidLocation(f"buckets need the library obstore: run `{install_command('archive')}`") from None
    try:
        return BucketStore(location)
    except ValueError as error:
        raise InvalidLocation(f"the bucket cannot be opened: {error}") from None
