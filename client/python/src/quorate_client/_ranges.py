"""Operations that go through many keys or items. Each is an iterator of both clients, which asks by pages."""

import time
from collections.abc import Callable
from typing import TypeVar

from ._arguments import Data, Omitted, invalid, to_bytes
from ._call import Request, call
from ._cluster import Cluster
from ._errors import Conflict, Unavailable
from ._http import Reply
from ._keys import WAIT_MAX
from ._results import FeedPage, Got, Json, got_of, name_of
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
    return _pages(cluster, request, limit, lambda item: got_of(item, name))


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

    Numbers are compared exactly; give one that a float would round as `int` or `str`. With `skipped`, yields
    instead the keys that such a query may miss: a value is no JSON or has over 256 KiB, or its field has
    another type or over 64 elements. For the whole index, give `start=""`.
    """
    if sum([term is not ..., (prefix, start, stop) != (..., ..., ...), skipped]) != 1:
        raise invalid('give either a term, or a range, or `skipped`; start="" finds the whole index')
    query = {"eq": term, "prefix": prefix, "from": start, "to": stop, "reverse": reverse, "r": r}
    query["skipped"] = skipped
    return _pages(cluster, Request("GET", f"/index/{bucket}/{index}", query), limit, got_of)


def keys(cluster: Cluster, bucket: str, *, prefix: Data | Omitted = ...) -> Stream[tuple[str, str]]:
    """Yields each key of a bucket with its sort key, which is empty unless the bucket is sorted. No order."""
    request = Request("GET", f"/kv/{bucket}", {"prefix": prefix})
    return _pages(cluster, request, None, lambda item: (name_of(item, "key"), name_of(item, "sort")))


def _pages(cluster: Cluster, request: Request, limit: int | None, parse: Callable[[Json], T]) -> Stream[T]:
    def page_of(json: Json, _: Reply) -> tuple[list[T], str | None]:
        return [parse(item) for item in json["items"]], json["cursor"]

    if request.query.get("to") in ("", b""):
        return  # Nothing is below the empty bound, but a node would take it for none.
    cursor = None
    while limit is None or limit > 0:
        request.query = {**request.query, "cursor": cursor, "limit": min(limit or PAGE_MAX, PAGE_MAX)}
        elements, cursor = yield from call(cluster, request, page_of)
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
    """Yields pages of a bucket's changes, for ever or `until_current`. `FeedPage` says what to do with each.

    Without a cursor, a snapshot comes first, unless `from_now`. If the cursor can no longer be followed, a
    snapshot begins by itself. `part=(1, 4)` follows a quarter of the keys; `limit` is the size of a page.
    Raises `Unavailable` after `retry_for` seconds in which too few nodes were within reach.
    """

    def page_of(json: Json, _: Reply) -> FeedPage:
        changes = [got_of(change) for change in json["changes"]]
        begins = not cursor and not from_now
        if json.get("stalled") and request.node:
            # This node cannot read some key, so the next page comes from another one.
            request.node.avoid()
        return FeedPage(
            begins, changes, json["snapshot_ends"], json["cursor"], json["current"], json["silent"]
        )

    request = Request("GET", f"/feed/{bucket}", lane="wait")
    pauses = backoff()
    progress_at = time.monotonic()
    while True:
        request.query = {
            "cursor": cursor,
            "from": "now" if from_now and not cursor else None,
            "part": part and f"{part[0]}/{part[1]}",
            "limit": limit,
        }
        request.waits_until = time.monotonic() + (WAIT_MAX if cursor and not until_current else 0)
        try:
            page = yield from call(cluster, request, page_of)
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
