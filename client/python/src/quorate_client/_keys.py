"""Operations on one key, or on one item. Each is a method of both clients. Times are in seconds."""

import time
from collections.abc import Callable, Mapping
from types import EllipsisType
from typing import Literal, TypedDict, Unpack

from ._call import (
    PAUSE,
    Cluster,
    Pause,
    Request,
    Steps,
    backoff,
    call,
    duration,
    not_repeatable,
    path,
    to_bytes,
)
from ._errors import Conflict, InvalidArgument, Unavailable, UnknownOutcome
from ._results import Got, Written, got_of, written_of

Data = str | bytes

# The longest wait of one request. A node that hangs is noticed only after it.
WAIT_MAX = 5.0


class Options(TypedDict, total=False):
    sort: Data
    """Names an item, in a sorted bucket."""
    sites: int | Literal["all"]
    timeout: float | None
    """For the whole call with its retries, instead of the client's."""


class ReadOptions(Options, total=False):
    r: int | None
    pr: int | None


class WriteOptions(Options, total=False):
    w: int | None
    pw: int | None
    sloppy: bool


def get(cluster: Cluster, bucket: str, key: Data, **options: Unpack[ReadOptions]) -> Steps[Got]:
    """Reads a key. If it is missing, the result has no values."""
    timeout = options.pop("timeout", None)
    request = Request("GET", path("/kv", bucket, key), options, timeout=timeout)
    return call(cluster, request, lambda json, _: got_of(json))


def wait(
    cluster: Cluster,
    bucket: str,
    key: Data,
    *,
    unless: Got | None = None,
    seconds: float = 60,
    **options: Unpack[ReadOptions],
) -> Steps[Got | None]:
    """Waits until the key differs from the earlier read `unless`; without one, until it has a value.

    Returns None if nothing has changed in time. Outlasts nodes that are down meanwhile.
    """
    headers = {"If-None-Match": f'"{unless.context}"'} if unless and unless.context else {}
    timeout, deadline = options.pop("timeout", None), time.monotonic() + seconds
    request = Request("GET", path("/kv", bucket, key), options, headers, timeout=timeout)
    while True:
        request.wait = min(max(deadline - time.monotonic(), 0), WAIT_MAX)
        try:
            got = yield from call(
                cluster, request, lambda json, it: None if it.status == 304 else got_of(json)
            )
            if got or time.monotonic() >= deadline:
                return got
        except Unavailable:
            if time.monotonic() >= deadline:
                raise
            yield Pause(PAUSE)


def put(
    cluster: Cluster,
    bucket: str,
    key: Data,
    value: Data,
    *,
    context: str | None = None,
    if_match: Got | None = None,
    if_absent: bool = False,
    if_version: int | None = None,
    ttl: float | None = None,
    content_type: str | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Writes a value. It replaces the values that `context` has seen, and becomes a sibling of all others.

    `if_match` takes an earlier read, and raises `Conflict` if the key has changed since. Conditions are exact
    only in strong buckets. A `ttl` of 0 means for ever. `again` takes the `op_id` of an `UnknownOutcome`.
    """
    query = {**options, "if_version": if_version, "ttl": _ttl(ttl)}
    request = _write("PUT", bucket, key, query, again)
    request.headers, request.body = _conditions(context, if_match, if_absent), to_bytes(value)
    if content_type:
        request.headers["Content-Type"] = content_type
    return _send(cluster, request)


def delete(
    cluster: Cluster,
    bucket: str,
    key: Data,
    *,
    context: str | EllipsisType | None = ...,
    if_match: Got | None = None,
    if_version: int | None = None,
    r: int | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Deletes the values that `context` has seen. Without a context or a condition, it reads first.

    A `context` of None, as answers give it, has seen nothing. With siblings, it deletes nothing.
    """
    has_read = False
    if context is ... and if_match is None and if_version is None:
        # The read happens here, once. If each attempt read anew, a retry could delete a newer value.
        deadline = time.monotonic() + cluster.seconds(options.get("timeout"))
        got = yield from get(cluster, bucket, key, **_for_read(options, r))
        options["timeout"] = _left(deadline)
        if got.version is None:
            if again:
                raise InvalidArgument("a delete with `again` needs the context of its first attempt")
            context, has_read = got.context, True
    headers = _conditions(context if isinstance(context, str) else None, if_match, if_absent=False)
    if not headers and if_version is None:
        headers = {"X-Quorate-Context": ""}  # The node must not read again.
    request = _write("DELETE", bucket, key, {**options, "if_version": if_version}, again)
    request.headers = headers
    try:
        return (yield from _send(cluster, request))
    except UnknownOutcome as error:
        if has_read:
            raise not_repeatable(error) from error.__cause__
        raise


def update(
    cluster: Cluster,
    bucket: str,
    key: Data,
    merge: Callable[[list[bytes]], Data],
    *,
    ttl: float | None = None,
    content_type: str | None = None,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Reads the key, and replaces its values (none, one or several) by what `merge` makes of them.

    If another writer comes between, `merge` is called again. After `UnknownOutcome`, read the key: a second
    update could apply the change twice.

    Like a put, it writes a new value: that has the given `ttl` and `content_type`, not those of the old ones.
    """
    deadline = time.monotonic() + cluster.seconds(options.get("timeout"))
    pauses = backoff()
    while True:
        began = time.monotonic()
        options["timeout"] = _left(deadline)
        got = yield from get(cluster, bucket, key, **_for_read(options, r))
        value = merge(got.values)
        try:
            try:
                # With w=1 the condition needs every replica, so leave time for a write without it.
                options["timeout"] = _left(deadline) / (2 if options.get("w") == 1 else 1)
                write = put(
                    cluster, bucket, key, value, if_match=got, ttl=ttl, content_type=content_type, **options
                )
                return (yield from write)
            except Unavailable:
                if got.version is not None or _left(deadline) < 0.1:
                    raise
            # Outside strong buckets, the condition only makes siblings rarer. So write without it.
            options["timeout"] = _left(deadline)
            write = put(
                cluster,
                bucket,
                key,
                value,
                context=got.context,
                ttl=ttl,
                content_type=content_type,
                **options,
            )
            return (yield from write)
        except UnknownOutcome as error:
            raise not_repeatable(error) from error.__cause__
        except Conflict as error:
            # Begin again only if there is time for a whole read and write.
            pause = next(pauses)
            if error.code != "conflict" or _left(deadline) < pause + 2 * (time.monotonic() - began):
                raise
        yield Pause(pause)


def increment(
    cluster: Cluster,
    bucket: str,
    key: Data,
    by: int = 1,
    *,
    ttl: float | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[int]:
    """Adds to a counter, or to a number in a strong bucket. Returns the sum; a counter's is one replica's."""
    request = _write("POST", bucket, key, {**options, "op": "increment", "by": by, "ttl": _ttl(ttl)}, again)
    return call(cluster, request, lambda json, _: int(json["value"]))


def counter(cluster: Cluster, bucket: str, key: Data, **options: Unpack[ReadOptions]) -> Steps[int]:
    """Reads a counter, or a number in a strong bucket. A missing one is 0."""
    got = yield from get(cluster, bucket, key, **options)
    try:
        return int(got.value or 0)
    except ValueError:
        raise InvalidArgument("the key does not hold a whole number; read it with `get`") from None


def append(
    cluster: Cluster,
    bucket: str,
    key: Data,
    data: Data,
    *,
    again: str | None = None,
    **options: Unpack[Options],
) -> Steps[Written]:
    """Appends to the value of a key in a strong bucket."""
    request = _write("POST", bucket, key, {**options, "op": "append"}, again)
    request.body = to_bytes(data)
    return _send(cluster, request)


def add(
    cluster: Cluster,
    bucket: str,
    key: Data,
    member: Data,
    *,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Adds a member to a set, in a sorted bucket. `items` lists the members, each as its `sort`."""
    return _send(cluster, _write("POST", bucket, key, {**options, "op": "add", "sort": member}, again))


def remove(
    cluster: Cluster,
    bucket: str,
    key: Data,
    member: Data,
    *,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Removes a member from a set. A concurrent `add` wins."""
    options["sort"] = member
    return delete(cluster, bucket, key, r=r, **options)


def renew(
    cluster: Cluster,
    bucket: str,
    key: Data,
    ttl: float,
    *,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Lets the key's value expire `ttl` seconds from now. Raises `NotFound` if there is none.

    The bucket must be strong, or keep siblings. A renewal never undoes a put or a delete. With siblings,
    it reads other replicas even with `w=1`. Its answer then has no context: you have not read the value.
    """
    return _send(cluster, _write("POST", bucket, key, {**options, "op": "renew", "ttl": _ttl(ttl)}, again))


def _write(method: str, bucket: str, key: Data, options: Mapping[str, object], again: str | None) -> Request:
    query = dict(options)
    timeout = query.pop("timeout", None)
    assert timeout is None or isinstance(timeout, int | float)
    return Request(method, path("/kv", bucket, key), query, timeout=timeout, has_op_id=True, again=again)


def _send(cluster: Cluster, request: Request) -> Steps[Written]:
    return call(cluster, request, lambda json, _: written_of(json))


def _conditions(context: str | None, if_match: Got | None, if_absent: bool) -> dict[str, str]:
    if bool(context) + (if_match is not None) + if_absent > 1:
        raise InvalidArgument("give only one of context, if_match and if_absent; nothing was applied")
    if context:
        return {"X-Quorate-Context": context}
    if if_match and if_match.context:
        return {"If-Match": f'"{if_match.context}"'}
    return {"If-None-Match": "*"} if if_match or if_absent else {}


def _for_read(options: WriteOptions, r: int | None) -> ReadOptions:
    """Returns the options of the read that comes before a write."""
    read: ReadOptions = {"r": r, "timeout": options.get("timeout")}
    if "sort" in options:
        read["sort"] = options["sort"]
    if "sites" in options:
        read["sites"] = options["sites"]
    return read


def _ttl(ttl: float | None) -> str | None:
    return None if ttl is None else duration(ttl)


def _left(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.001)
