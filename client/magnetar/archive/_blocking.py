"""Runs the requests to an object store for blocking callers, whose thread may already have an event loop."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from magnetar.client._tooling.connections import Portal
from magnetar.client.errors import ArchiveDamaged, InvalidArgument, RetriableError, TopicNotFound
from magnetar.tier.discovery import AmbiguousTopic, NotArchived
from magnetar.tier.location import InvalidLocation
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import StoreUnavailable


@contextmanager
def store_requests() -> Iterator[Portal]:
    """Provides an event loop in another thread, and translates the store's errors into the client's errors."""
    portal = Portal()
    try:
        yield portal
    except (InvalidLocation, AmbiguousTopic) as error:
        raise InvalidArgument(str(error)) from None
    except NotArchived as error:
        raise TopicNotFound(str(error)) from None
    except DamagedObject as error:
        raise ArchiveDamaged(str(error)) from None
    except StoreUnavailable as error:
        raise RetriableError(f"the object store cannot be read: check the URL and the credentials: {error}") from None
    finally:
        # If the application leaves a reader unfinished, this block runs at interpreter exit. The loop's thread is gone
        # by then, so do not wait for it.
        if not sys.is_finalizing():
            portal.stop()
