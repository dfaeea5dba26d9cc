"""Paginated operations over many keys or items. Both clients expose each one as an iterator."""

import time
from collections.abc import Callable
from typing import TypeVar

from ._arguments import Data, Omitted, invalid, to_bytes
from ._call import Request, call
from ._cluster import Cluster
from ._errors import Conflict, Unavailable
from ._http import Reply
from ._keys import LONG_POLL_SECONDS
from ._results import FeedPage, Got, Json, parse_got, parse_name
from ._steps import Emit, Pause, Stream, backoff

T = TypeVar("T")

PAGE_MAX = 1000


def items(
    cluster: Cluster,
    bucket: str,
    key: Data,
    *,
    prefix: Data | Omitted = ...,
    start: Data | Omitted = ...,
    stop: Data | Omitted = ...,
    reverse: bool = False,
    limit: int | None = None,
    r: int | None = None,
) -> Stream[Got]:
    """Yields the items of a collection, in the order of their sort keys. `stop` is excluded."""
    query = {"key": key, "prefix": prefix, "from": start, "to": stop, "reverse": reverse, "r": r}
    name = to_bytes(key).decode(errors="surrogateescape")
    request = Request("GET", f"/items/{bucket}", query)
    return _pages(cluster, request, limit, lambda item: parse_got(item, name))


def find(
    cluster: Cluster,
    bucket: str,
    index: str,
    term: Data | float | Omitted = ...,
    *,
    prefix: Data | Omitted = ...,
    start: Data | float | Omitted = ...,
    stop: Data | float | Omitted = ...,
    skipped: bool = False,
    reverse: bool = False,
    limit: int | None = None,
    r: int | None = None,
) -> Stream[Got]:
    """Yields the keys whose indexed field is `term`, or is in the range. `stop` is excluded.

    Numbers are compared exactly; pass an `int` or `str` if a float would round. With `skipped`, yields
    instead the keys whose value is not JSON, or whose field has the wrong type. For the whole index,
    pass `start=""`.
    """
    if sum([term is not ..., (prefix, start, stop) != (..., ..., ...), skipped]) != 1:
        raise invalid('give either a term, or a range, or `skipped`; start="" finds the whole index')
    query = {"eq": term, "prefix": prefix, "from": start, "to": stop, "reverse": reverse, "r": r}
    query["skipped"] = skipped
    return _pages(cluster, Request("GET", f"/index/{bucket}/{index}", query), limit, parse_got)


def keys(cluster: Cluster, bucket: str, *, prefix: Data | Omitted = ...) -> Stream[tuple[str, str]]:
    """Yields (key, sort key) pairs in no particular order. Sort keys are empty in unsorted buckets."""
    request = Request("GET", f"/kv/{bucket}", {"prefix": prefix})
    return _pages(cluster, request, None, lambda item: (parse_name(item, "key"), parse_name(item, "sort")))


def _pages(cluster: Cluster, request: Request, limit: int | None, parse: Callable[[Json], T]) -> Stream[T]:
    def parse_page(json: Json, _: Reply) -> tuple[list[T], str | None]:
        return [parse(item) for item in json["items"]], json["cursor"]

    if request.query.get("to") in ("", b""):
        return  # An empty upper bound matches nothing, but a node would treat it as unbounded.
    request.is_page = True
    cursor = None
    while limit is None or limit > 0:
        request.query = {**request.query, "cursor": cursor, "limit": min(limit or PAGE_MAX, PAGE_MAX)}
        elements, cursor = yield from call(cluster, request, parse_page)
        for element in elements:
            yield Emit(element)
        # A page may be short or empty. Only a missing cursor means the end.
        if cursor is None:
            return
        if limit is not None:
            limit -= len(elements)


def feed(
    cluster: Cluster,
    bucket: str,
    *,
    cursor: Data | None = None,
    from_now: bool = False,
    part: tuple[int, int] | None = None,
    limit: int = PAGE_MAX,
    until_current: bool = False,
    retry_for: float = 60,
) -> Stream[FeedPage]:
    """Yields pages of a bucket's changes, indefinitely or `until_current`. See `FeedPage` for their use.

    Without a cursor, a snapshot comes first, unless `from_now`, which starts when the first page is read.
    If the cursor is no longer valid, a new snapshot starts automatically. `part=(1, 4)` follows a quarter of
    the keys; `limit` is the page size. Raises `Unavailable` if too few nodes are reachable for `retry_for`
    seconds.
    """

    def parse_page(json: Json, _: Reply) -> FeedPage:
        changes = [parse_got(change) for change in json["changes"]]
        begins = not cursor and not from_now
        if json.get("stalled") and request.node:
            # This node cannot read some key, so the next page comes from another one.
            request.node.avoid()
        return FeedPage(
            begins, changes, json["snapshot_ends"], json["cursor"], json["current"], json["silent"]
        )

    request = Request("GET", f"/feed/{bucket}", traffic="wait", is_page=True)
    pauses = backoff()
    progress_at = time.monotonic()
    while True:
        request.query = {
            "cursor": cursor,
            "from": "now" if from_now and not cursor else None,
            "part": part and f"{part[0]}/{part[1]}",
            "limit": limit,
        }
        request.waits_until = time.monotonic() + (LONG_POLL_SECONDS if cursor and not until_current else 0)
        try:
            page = yield from call(cluster, request, parse_page)
        except Conflict as error:
            if error.code != "resync":
                raise
            cursor, from_now = None, False
        except Unavailable:
            if time.monotonic() - progress_at > retry_for:
                raise
        else:
            cursor = page.cursor
            yield Emit(page)
            if until_current and page.current:
                return
            progress_at = time.monotonic()
            pauses = backoff()
            continue
        yield Pause(next(pauses))
