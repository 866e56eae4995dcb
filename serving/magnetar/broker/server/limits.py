"""Limits that the parts of the admin service share."""

from magnetar.node.rpc import invalid_argument

PAGE_MAX = 1_000
"""Maximum number of names or ledgers in one response."""


def page_size(limit: int) -> int:
    """Returns the page size for a requested limit, where 0 means PAGE_MAX. Raises RpcError(INVALID_ARGUMENT)."""
    if limit > PAGE_MAX:
        raise invalid_argument(f"a page has at most {PAGE_MAX} items: request several pages (limit=`{limit}`)")
    return limit or PAGE_MAX
