"""Operations on one key, or on one item. Each is a method of both clients. Times are in seconds."""

import inspect
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Literal, TypedDict, Unpack

from ._arguments import Data, Omitted, Ttl, duration, invalid, is_header, to_body
from ._call import Request, call
from ._cluster import Cluster
from ._errors import Conflict, InvalidArgument, QuorateError, Unavailable, not_applied
from ._json import decode_verbatim, encode, objects_in
from ._results import Got, Json, Written, parse_got, parse_written, source_text
from ._steps import Pause, Steps, Timer, backoff

# The length of a long poll: below proxy timeouts. An unresponsive node is detected only after it.
LONG_POLL_SECONDS = 5.0

# How often a delete reads a key that is missing each time, but has a value when the delete arrives.
DELETE_ROUNDS_MAX = 8

_JSON = "application/json"

Patch = Mapping[str, Any] | Data


class Options(TypedDict, total=False):
    sort: Data
    """The sort key of an item. A sorted bucket requires it."""
    sites: int | Literal["all"]
    timeout: float | None
    """Seconds for the whole call, including retries. Overrides the client's timeout."""


class ReadOptions(Options, total=False):
    r: int | None
    pr: int | None


class WriteOptions(Options, total=False):
    w: int | None
    pw: int | None
    sloppy: bool


def get(cluster: Cluster, bucket: str, key: Data, **options: Unpack[ReadOptions]) -> Steps[Got]:
    """Reads a key. If it is missing, the result has no values, and is false."""
    timer = cluster.timer(options.pop("timeout", None))
    return _read(cluster, read_request(bucket, {"key": key, **options}), timer)


def wait(
    cluster: Cluster,
    bucket: str,
    key: Data,
    *,
    unless: Got | Omitted = ...,
    seconds: float = 60,
    **options: Unpack[ReadOptions],
) -> Steps[Got | None]:
    """Waits until the key differs from the earlier read `unless`; without one, until it has a value.

    Returns None if nothing has changed in time. Test with `is None`: a deleted key's result is false too.
    Keeps retrying while nodes are down.
    """
    timeout = options.pop("timeout", None)
    request = read_request(bucket, {"key": key, **options})
    request.traffic = "wait"
    if unless is not ... and unless.context:
        request.headers["If-None-Match"] = _etag(unless.context)
    deadline = time.monotonic() + seconds
    pauses = backoff()
    while True:
        request.waits_until = min(deadline, time.monotonic() + LONG_POLL_SECONDS)
        try:
            timer = cluster.timer(timeout)
            got = yield from call(
                cluster, request, lambda json, it: None if it.status == 304 else parse_got(json), timer
            )
            if got is not None or (request.waits_until == deadline and time.monotonic() >= deadline):
                return got
        except Unavailable:
            if time.monotonic() >= deadline:
                raise
            yield Pause(next(pauses))


def put(
    cluster: Cluster,
    bucket: str,
    key: Data,
    value: Data | Mapping[str, Any],
    *,
    context: str | Omitted | None = ...,
    if_match: Got | Omitted = ...,
    if_absent: bool = False,
    if_exists: bool = False,
    if_version: int | Omitted = ...,
    ttl: Ttl | None = None,
    content_type: str | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Writes a value. It replaces the values that `context` covers, and becomes a sibling of all others.

    `if_match` takes an earlier read, and raises `Conflict` if the key has changed since. `if_absent` and
    `if_exists` raise it if the key has a value, or has none; only `if_exists` combines with a context.
    Conditions are exact on a healthy cluster, and in strong buckets also during failures.

    In mode strong, `context` is a condition, and None requires a missing key. In lww, it protects nothing.
    In a document, the `conflicts` of the context's read remain; `patch` can resolve them.

    A `ttl` of "never" means no expiry. `again` takes the `op_id` of an `UnknownOutcome`.

    A dict is stored as JSON, by default with the content type `application/json`.
    """
    if isinstance(value, Mapping):
        stored = source_text(context if if_match is ... else if_match.context)
        value, content_type = encode(value, stored), content_type or _JSON
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request(
        "PUT",
        bucket,
        key,
        value,
        context=context,
        if_match=if_match,
        if_absent=if_absent,
        if_exists=if_exists,
        if_version=if_version,
        ttl=ttl,
        content_type=content_type,
        again=again,
        **options,
    )
    return send(cluster, request, timer)


def patch(
    cluster: Cluster,
    bucket: str,
    key: Data,
    value: Patch,
    *,
    context: str | Omitted | None = ...,
    if_match: Got | Omitted = ...,
    if_absent: bool = False,
    if_exists: bool = False,
    if_version: int | Omitted = ...,
    resolve: bool = False,
    ttl: Ttl | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Sets fields of a document, and removes those that are None (RFC 7396). It creates a missing document.

    `value` is a dict, or JSON text. Nested dicts are patches too; a list is replaced whole. The bucket has
    the mode document or strong. A patch needs no `context`; that and the conditions are those of `put`.

    With `context` or `if_match`, `conflicts` remain, unless `resolve` ends those of the patch's fields.
    """
    timer = cluster.timer(options.pop("timeout", None))
    conditions = {"context": context, "if_match": if_match, "if_absent": if_absent, "if_version": if_version}
    request = patch_request(
        bucket,
        key,
        value,
        if_exists=if_exists,
        resolve=resolve,
        ttl=ttl,
        again=again,
        **conditions,
        **options,
    )
    return send(cluster, request, timer)


def delete(
    cluster: Cluster,
    bucket: str,
    key: Data,
    *,
    context: str | Omitted | None = ...,
    if_match: Got | Omitted = ...,
    if_exists: bool = False,
    if_version: int | Omitted = ...,
    r: int | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Deletes the values that `context` covers. Without that, `if_match` or `if_version`, it reads first.

    A `context` of None, which results may contain, raises `Conflict` if the key has a value. In mode lww, the
    value is deleted whatever the context.

    To delete a collection, delete each of its `items` by its `sort`.
    """
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request(
        "DELETE",
        bucket,
        key,
        context=context,
        if_match=if_match,
        if_exists=if_exists,
        if_version=if_version,
        again=again,
        **options,
    )
    if not must_read(request):
        return (yield from send(cluster, request, timer))
    pauses = backoff()
    rounds = 0
    while True:
        try:
            got = yield from _read(cluster, read_before(request, r), timer)
        except QuorateError as error:
            raise request.final_error(error) from error.__cause__
        limited = limit_delete(request, got)
        try:
            return (yield from send(cluster, limited, timer))
        except Conflict as error:
            rounds += 1
            if not must_read_again(limited, error) or rounds == DELETE_ROUNDS_MAX:
                raise
        yield from timer.wait(Pause(next(pauses)))


def update(
    cluster: Cluster,
    bucket: str,
    key: Data,
    merge: Callable[[list[bytes]], Data],
    *,
    ttl: Ttl | None = None,
    content_type: str | None = None,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Reads the key, and replaces its values (none, one or several, oldest first) with the result of `merge`.

    If the key changes in between, `merge` is called again. After `UnknownOutcome`, read the key: a second
    update could apply the change twice.

    Unless `ttl` or `content_type` is given, the latest expiry and the newest sibling's content type are kept.
    A `renew` between the read and the write is preserved. With siblings, a renewal can be lost during a
    failure, such as a network partition.
    """

    def write(got: Got, value: Data) -> Steps[Written]:
        return send(cluster, _rewrite(got, bucket, key, value, ttl, content_type, **options), timer)

    timer = cluster.timer(options.pop("timeout", None))
    read = read_before(write_request("PUT", bucket, key, **options), r)
    return _read_modify_write(cluster, read, lambda got: write(got, merge(got.values)), timer)


def edit(
    cluster: Cluster,
    bucket: str,
    key: Data,
    change: Callable[[Json], object],
    *,
    ttl: Ttl | None = None,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Reads a document, lets `change` alter the dict in place, and writes the fields that differ.

    A missing document is an empty dict, and stays missing if the dict stays empty. None is a value; `del`
    removes a field. A number keeps its text unless `change` replaces it.

    `change` is called again if a field that it alters has changed in between, or if the document is gone.
    Concurrent edits of other fields survive. In a strong bucket, it is called again after any change.

    After `UnknownOutcome`, a second edit could apply the change twice. To make it safe to repeat in a strong
    bucket, let `change` record an id in the document, and do nothing if that id is already there.
    """

    def write(got: Got) -> Steps[Written]:
        stored = got.values[0].decode() if got.document else "{}"
        document = decode_verbatim(stored)
        parts = objects_in(document)
        result = change(document)
        edited = encode(document, stored)
        # A lambda may return a part by accident, as from `pop`. Anything else is meant as the new document.
        is_other = isinstance(result, Mapping) and result != document
        if inspect.isawaitable(result) or (
            is_other and not any(result is part for part in parts + objects_in(document))
        ):
            raise invalid("`change` must alter the document in place, not return another, and not be async")
        if not got and not document:
            # Unlike a put, a patch that only removes a field creates no document.
            request = patch_request(bucket, key, {"": None}, context=got.context, **options)
        elif got.version is not None:
            request = _rewrite(got, bucket, key, edited, ttl, None if got else _JSON, **options)
        else:
            request = write_request(
                "PUT", bucket, key, edited, context=got.context, ttl=ttl, content_type=_JSON, **options
            )
            request.headers["X-Quorate-Edit"] = "true"
        request.follows_read = True
        return send(cluster, request, timer)

    timer = cluster.timer(options.pop("timeout", None))
    read = read_before(write_request("POST", bucket, key, **options), r)
    return _read_modify_write(cluster, read, write, timer)


def _read_modify_write(
    cluster: Cluster, read: Request, write: Callable[[Got], Steps[Written]], timer: Timer
) -> Steps[Written]:
    pauses = backoff()
    while True:
        remaining = timer.remaining()
        got = yield from _read(cluster, read, timer)
        writing = write(got)  # This runs the caller's function, whose errors are not retried.
        try:
            return (yield from writing)
        except Conflict as error:
            # Retry only if there is time for a whole read and write.
            pause = next(pauses)
            needed = max(2 * (remaining - timer.remaining()), timer.timeout / 10)
            if error.code != "conflict" or timer.remaining() < pause + needed:
                raise
        yield from timer.wait(Pause(pause))


def increment(
    cluster: Cluster,
    bucket: str,
    key: Data,
    by: int = 1,
    *,
    if_exists: bool = False,
    ttl: Ttl | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[int]:
    """Adds to a counter or a strong key, and returns the sum. A counter's sum is one replica's view."""
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request(
        "POST", bucket, key, op="increment", by=by, if_exists=if_exists, ttl=ttl, again=again, **options
    )
    return call(cluster, request, lambda json, _: int(json["value"]), timer)


def counter(cluster: Cluster, bucket: str, key: Data, **options: Unpack[ReadOptions]) -> Steps[int]:
    """Reads a counter, or a number in a strong bucket. A missing one is 0."""
    got = yield from get(cluster, bucket, key, **options)
    if not re.fullmatch(rb"[+-]?\d+", got.value or b"0"):
        raise InvalidArgument("the key does not hold a whole number; read it with `get`")
    return int(got.value or 0)


def append(
    cluster: Cluster,
    bucket: str,
    key: Data,
    data: Data,
    *,
    if_exists: bool = False,
    again: str | None = None,
    **options: Unpack[Options],
) -> Steps[Written]:
    """Appends to the value of a key in a strong bucket."""
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request(
        "POST", bucket, key, data, op="append", if_exists=if_exists, again=again, **options
    )
    return send(cluster, request, timer)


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
    _set_sort_key(options, member)
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request("POST", bucket, key, op="add", again=again, **options)
    return send(cluster, request, timer)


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
    _set_sort_key(options, member)
    return delete(cluster, bucket, key, r=r, **options)


def renew(
    cluster: Cluster,
    bucket: str,
    key: Data,
    ttl: Ttl,
    *,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Sets the key's value to expire in `ttl` seconds, or "never". Raises `NotFound` if there is no value.

    Modes lww and counter do not support it. A renewal never undoes a put or a delete. With siblings, it reads
    other replicas even with `w=1`, and its context does not cover the value, because you have not read it.
    """
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request("POST", bucket, key, op="renew", ttl=ttl, again=again, **options)
    return send(cluster, request, timer)


def read_request(bucket: str, query: Json) -> Request:
    # The key goes in the query string, because proxies normalise dots and slashes in a path.
    return Request("GET", f"/kv/{bucket}", query)


def write_request(
    method: str,
    bucket: str,
    key: Data,
    value: Data = b"",
    *,
    context: str | None | Omitted = ...,
    if_match: Got | Omitted = ...,
    if_absent: bool = False,
    if_exists: bool = False,
    if_version: int | Omitted = ...,
    resolve: bool = False,
    ttl: Ttl | None = None,
    content_type: str | None = None,
    again: str | None = None,
    **options: object,
) -> Request:
    conditions = [context not in (..., None, ""), if_match is not ..., if_absent, if_version is not ...]
    if sum(conditions) > 1 or (if_exists and any(conditions[1:])):
        raise invalid(
            "give only one of context, if_match, if_absent and if_version; or if_exists and context"
        )
    query = {"key": key, "ttl": None if ttl is None else duration(ttl), "resolve": resolve or None, **options}
    headers = {"Content-Type": content_type} if content_type else {}
    if if_exists:
        headers["If-Match"] = "*"
    if if_version is not ...:
        query["if_version"] = if_version
    elif if_match is not ... and if_match.context:
        headers["If-Match"] = _etag(if_match.context)
    elif if_match is not ... or if_absent:
        headers["If-None-Match"] = "*"
    elif context is not ...:
        headers["X-Quorate-Context"] = context or ""
    body = to_body(value)
    return Request(
        method, f"/kv/{bucket}", query, headers, body, has_op_id=True, op_id=again, maybe_applied=bool(again)
    )


def patch_request(bucket: str, key: Data, value: Patch, **options: Any) -> Request:
    text = encode(value) if isinstance(value, Mapping) else value
    return write_request("POST", bucket, key, text, op="patch", **options)


def send(cluster: Cluster, request: Request, timer: Timer) -> Steps[Written]:
    return call(cluster, request, lambda json, _: parse_written(json), timer)


def must_read(delete: Request) -> bool:
    """True if a delete has no context, and no condition other than `if_exists`."""
    return delete.headers in ({}, {"If-Match": "*"}) and "if_version" not in delete.query


def must_read_again(limited: Request, result: object) -> bool:
    """True if a key has got a value since the read of its delete found none."""
    is_conflict = isinstance(result, Conflict) and result.code == "conflict"
    return is_conflict and limited.follows_read and limited.headers == {"X-Quorate-Context": ""}


def read_before(write: Request, r: int | None) -> Request:
    query = {name: write.query.get(name) for name in ("key", "sort", "sites")}
    return Request("GET", write.path, query | {"r": r})


def limit_delete(delete: Request, got: Got) -> Request:
    """Limits a delete to the versions in `got`. If each attempt read again, a retry could delete more."""
    is_strong = got.version is not None
    if delete.op_id and not is_strong:
        raise InvalidArgument("a delete with `again` needs the context of its first attempt")
    if "If-Match" in delete.headers and not got and not is_strong:
        raise not_applied(Conflict, "the key has no value, but `if_exists` requires one")
    if is_strong or (got and got.siblings[0].is_document):
        # For a strong key, a context would be a condition. Of a document, it would leave newer fields behind.
        return replace(delete, query=delete.query | {"blind": True}, follows_read=not is_strong)
    return replace(
        delete, headers=delete.headers | {"X-Quorate-Context": got.context or ""}, follows_read=True
    )


def _read(cluster: Cluster, request: Request, timer: Timer) -> Steps[Got]:
    return call(cluster, request, lambda json, _: parse_got(json), timer)


def _rewrite(
    got: Got, bucket: str, key: Data, value: Data, ttl: Ttl | None, content_type: str | None, **options: Any
) -> Request:
    """Builds the put of an update. By default, it keeps the latest expiry and the newest content type."""
    if got and content_type is None:
        content_type = got.siblings[-1].content_type
    put = write_request(
        "PUT", bucket, key, value, ttl=ttl, content_type=content_type, if_match=got, **options
    )
    put.headers["X-Quorate-Edit"] = "true"
    put.follows_read = True
    if got and ttl is None:
        put.headers["X-Quorate-Keep-Ttl"] = "true"
        expiries = [sibling.expires_at for sibling in got.siblings if sibling.expires_at]
        if len(expiries) < len(got.siblings):
            put.query["ttl"] = "never"
        else:
            put.expires_ms = round(max(expiries).timestamp() * 1000)
    return put


def _set_sort_key(options: WriteOptions, member: Data) -> None:
    if "sort" in options:
        raise invalid("the member is used as the sort key, so omit `sort`")
    options["sort"] = member


def _etag(context: str) -> str:
    if not is_header(context):
        raise invalid(f"{context!r} is not a valid context")
    return f'"{context}"'
