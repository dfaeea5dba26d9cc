"""Operations on one key, or on one item. Each is a method of both clients. Times are in seconds."""

import inspect
import time
import warnings
from collections.abc import Callable, Mapping
from typing import Any, Literal, TypedDict, Unpack

from ._arguments import Data, Omitted, duration, invalid, is_header, to_body
from ._call import Request, call
from ._cluster import Cluster
from ._errors import Conflict, InvalidArgument, QuorateError, Unavailable
from ._json import contains, decode_verbatim, diff, encode, sets_null
from ._results import Got, Json, Written, parse_got, parse_written
from ._steps import Pause, Steps, Timer, backoff

# The length of a long poll: below proxy timeouts. An unresponsive node is detected only after it.
LONG_POLL_SECONDS = 5.0

_JSON = "application/json"

Patch = Mapping[str, Any] | Data


class Options(TypedDict, total=False):
    sort: Data
    """The sort key of an item, in a sorted bucket."""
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
    if_version: int | Omitted = ...,
    ttl: float | None = None,
    content_type: str | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Writes a value. It replaces the values that `context` covers, and becomes a sibling of all others.

    `if_match` takes an earlier read, and raises `Conflict` if the key has changed since. Conditions are exact
    only in strong buckets. A `ttl` of 0 means no expiry. `again` takes the `op_id` of an `UnknownOutcome`.

    In mode strong, `context` is a condition, and None requires a missing key. In lww, it protects nothing.

    A dict is stored as JSON, by default with the content type `application/json`.
    """
    if isinstance(value, Mapping):
        value, content_type = encode(value), content_type or _JSON
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request(
        "PUT",
        bucket,
        key,
        value,
        context=context,
        if_match=if_match,
        if_absent=if_absent,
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
    if_version: int | Omitted = ...,
    ttl: float | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Sets fields of a document, and removes those that are None (RFC 7396). It creates a missing document.

    `value` is a dict, or JSON text. Nested dicts are patches too; a list is replaced whole. The bucket has
    the mode document or strong. A patch needs no `context`; that and the conditions are those of `put`.
    """
    timer = cluster.timer(options.pop("timeout", None))
    conditions = {"context": context, "if_match": if_match, "if_absent": if_absent, "if_version": if_version}
    request = patch_request(bucket, key, value, ttl=ttl, again=again, **conditions, **options)
    return send(cluster, request, timer)


def delete(
    cluster: Cluster,
    bucket: str,
    key: Data,
    *,
    context: str | Omitted | None = ...,
    if_match: Got | Omitted = ...,
    if_version: int | Omitted = ...,
    r: int | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Deletes the values that `context` covers. Without a context or a condition, it reads first.

    A `context` of None, which results may contain, covers no value. With siblings, it deletes nothing. A
    strong key that has a value raises `Conflict`. In mode lww, the value is deleted whatever the context.

    It never deletes a whole collection. To do that, delete each of its `items` by its `sort`.
    """
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request(
        "DELETE",
        bucket,
        key,
        context=context,
        if_match=if_match,
        if_version=if_version,
        again=again,
        **options,
    )
    may_mean_collection = False
    if must_read(request):
        try:
            got = yield from _read(cluster, read_before(request, r), timer)
        except QuorateError as error:
            raise request.final_error(error) from error.__cause__
        limit_delete(request, got)
        may_mean_collection = not got and "sort" not in options
    written = yield from send(cluster, request, timer)
    if may_mean_collection:
        yield from _warn_if_sorted(cluster, bucket, timer)
    return written


def _warn_if_sorted(cluster: Cluster, bucket: str, timer: Timer) -> Steps[None]:
    """Checks each bucket only once, so that deletes of missing keys stay cheap."""
    if bucket in cluster.buckets_checked_for_sorting:
        return
    cluster.buckets_checked_for_sorting.add(bucket)
    request = Request("GET", f"/v1/buckets/{bucket}")
    try:
        is_sorted = yield from call(cluster, request, lambda json, _: json.get("sorted"), timer)
    except QuorateError:
        return  # The delete has succeeded, so it must not report an error.
    if is_sorted:
        problem = f"a delete without `sort` leaves the items of a collection in bucket {bucket!r}"
        warnings.warn(f"{problem}; list them with `items`, and delete each one", stacklevel=1)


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
    """Reads the key, and replaces its values (none, one or several) with the result of `merge`.

    If the key changes in between, `merge` is called again. After `UnknownOutcome`, read the key: a second
    update could apply the change twice.

    Unless `ttl` or `content_type` is given, the latest expiry and the newest sibling's content type are kept.
    A `renew` between the read and the write is preserved. With siblings, a renewal can be lost if it is still
    in progress or on the other side of a network partition.
    """

    def write(got: Got, value: Data, condition: Json, timer: Timer) -> Steps[Written]:
        request = write_request(
            "PUT", bucket, key, value, ttl=ttl, content_type=content_type, **condition, **options
        )
        request.follows_read = True
        if got and ttl is None:
            _keep_expiry(request, got)
        if got and content_type is None:
            _keep_content_type(request, got)
        return send(cluster, request, timer)

    def replace(got: Got, value: Data) -> Steps[Written]:
        try:
            # With w=1 the condition needs every replica, so leave time for a write without it.
            first = timer.half() if options.get("w") == 1 else timer
            return (yield from write(got, value, {"if_match": got}, first))
        except Unavailable:
            if got.version is not None or timer.remaining() < timer.timeout / 10:
                raise
        # Outside strong buckets, the condition only makes siblings rarer. So write without it.
        return (yield from write(got, value, {"context": got.context}, timer))

    timer = cluster.timer(options.pop("timeout", None))
    read = read_before(write_request("PUT", bucket, key, **options), r)
    return _read_modify_write(cluster, read, lambda got: replace(got, merge(got.values)), timer)


def edit(
    cluster: Cluster,
    bucket: str,
    key: Data,
    change: Callable[[Json], object],
    *,
    ttl: float | None = None,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Reads a document, lets `change` alter the dict in place, and writes the fields that differ.

    A missing document is an empty dict. None is a value; `del` removes a field. A number keeps its text
    unless `change` replaces it. Concurrent edits of other fields survive. In a strong bucket, the edit is
    atomic: `change` is called again if the key changes in between.

    After `UnknownOutcome`, a second edit could apply the change twice. To make it safe to repeat in a strong
    bucket, let `change` record an id in the document, and do nothing if that id is already there.
    """

    def write(got: Got) -> Steps[Written]:
        stored = got.values[0].decode() if got.document else "{}"
        document = decode_verbatim(stored)
        result = change(document)
        fields = diff(decode_verbatim(stored), document)
        is_copy = not fields and isinstance(result, Mapping) and not contains(document, result)
        if is_copy or inspect.isawaitable(result):
            raise invalid("`change` must alter the document in place, and not be async")
        request = patch_request(bucket, key, fields, context=got.context, ttl=ttl, **options)
        if sets_null(fields, document):
            # Only a put can store a null. Lone surrogates are written back as JSON escapes.
            whole = encode(document).encode(errors="backslashreplace")
            request = write_request(
                "PUT", bucket, key, whole, context=got.context, ttl=ttl, content_type=_JSON, **options
            )
            if got:
                _keep_content_type(request, got)
            # The node preserves a document's expiry, so only other modes need it copied.
            if got and not got.siblings[0].is_document and ttl is None:
                _keep_expiry(request, got)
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
    ttl: float | None = None,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[int]:
    """Adds to a counter or a strong key, and returns the sum. A counter's sum is one replica's view."""
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request("POST", bucket, key, op="increment", by=by, ttl=ttl, again=again, **options)
    return call(cluster, request, lambda json, _: int(json["value"]), timer)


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
    timer = cluster.timer(options.pop("timeout", None))
    request = write_request("POST", bucket, key, data, op="append", again=again, **options)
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
    ttl: float,
    *,
    again: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[Written]:
    """Sets the key's value to expire `ttl` seconds from now. Raises `NotFound` if there is no value.

    Modes lww and counter do not support it. A renewal never undoes a put or a delete. With siblings, it reads
    other replicas even with `w=1`, and returns no context, because you have not read the value.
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
    if_version: int | Omitted = ...,
    ttl: float | None = None,
    content_type: str | None = None,
    again: str | None = None,
    **options: object,
) -> Request:
    conditions = [context not in (..., None, ""), if_match is not ..., if_absent, if_version is not ...]
    if sum(conditions) > 1:
        raise invalid("give only one of context, if_match, if_absent and if_version")
    query = {"key": key, "ttl": None if ttl is None else duration(ttl), **options}
    headers = {"Content-Type": content_type} if content_type else {}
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
    """True if a delete has neither a context nor a condition."""
    return not delete.headers and "if_version" not in delete.query


def read_before(write: Request, r: int | None) -> Request:
    query = {name: write.query.get(name) for name in ("key", "sort", "sites")}
    return Request("GET", write.path, query | {"r": r})


def limit_delete(delete: Request, got: Got) -> None:
    """Limits a delete to the versions in `got`. If each attempt read again, a retry could delete more."""
    if got.version is not None:
        # For a strong key, a context would be a condition.
        delete.query["blind"] = True
        return
    if delete.op_id:
        raise InvalidArgument("a delete with `again` needs the context of its first attempt")
    delete.headers["X-Quorate-Context"] = got.context or ""
    delete.follows_read = True


def _read(cluster: Cluster, request: Request, timer: Timer) -> Steps[Got]:
    return call(cluster, request, lambda json, _: parse_got(json), timer)


def _keep_expiry(put: Request, got: Got) -> None:
    put.headers["X-Quorate-Keep-Ttl"] = "true"
    expiries = [sibling.expires_at for sibling in got.siblings if sibling.expires_at]
    if len(expiries) < len(got.siblings):
        put.query["ttl"] = duration(0)
    else:
        put.expires_ms = round(max(expiries).timestamp() * 1000)


def _keep_content_type(put: Request, got: Got) -> None:
    newest = max(got.siblings, key=lambda sibling: sibling.written_at)
    if newest.content_type:
        put.headers["Content-Type"] = newest.content_type


def _set_sort_key(options: WriteOptions, member: Data) -> None:
    if "sort" in options:
        raise invalid("the member is used as the sort key, so omit `sort`")
    options["sort"] = member


def _etag(context: str) -> str:
    if not is_header(context):
        raise invalid(f"{context!r} is not a valid context")
    return f'"{context}"'
