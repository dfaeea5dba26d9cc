"""Operations on many keys. Each key gets the same request as in a single call, and these are batched."""

import json
import time
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from itertools import islice
from typing import Any, Generic, TypeVar, Unpack, cast

from . import _keys
from ._arguments import ArgumentValidator, Data, Omitted, Ttl, duration, invalid, to_bytes
from ._call import Request, call, node_timeout
from ._cluster import Cluster, HttpRequest, Node
from ._errors import BatchError, QuorateError, Unavailable, UnknownOutcome, concerns_request
from ._http import Deadline
from ._keys import Patch, ReadOptions, WriteOptions
from ._latency import BATCH_BYTES_MAX, BatchSize
from ._responses import parse_error, parse_response
from ._results import Got, Json, Written, parse_got, parse_written
from ._retry import RetryLoop, is_retryable
from ._steps import Pause, Steps, Timer, backoff

T = TypeVar("T")

# A node starts this many operations together, so that they share messages and disk syncs.
_OPERATIONS_MAX = 128
# A batch that times out is split into this many parts, since its response size is unpredictable.
_SPLIT_PARTS = 8


@dataclass(frozen=True)
class Entry:
    """One key of a multi-key call, with per-key arguments that mean the same as in the single call."""

    key: Data
    value: Data | Patch | Omitted = ...
    _: KW_ONLY
    sort: Data | Omitted = ...
    context: str | None | Omitted = ...
    if_match: Got | Omitted = ...
    if_absent: bool | Omitted = ...
    if_exists: bool | Omitted = ...
    if_version: int | Omitted = ...
    resolve: bool | Omitted = ...
    ttl: Ttl | None | Omitted = ...
    content_type: str | None | Omitted = ...
    again: str | None | Omitted = ...


_GET = ArgumentValidator(_keys.get)
_PUT = ArgumentValidator(_keys.put)
_PATCH = ArgumentValidator(_keys.patch)
_DELETE = ArgumentValidator(_keys.delete)


def get_many(
    cluster: Cluster, bucket: str, keys: Iterable[Data | Entry], **options: Unpack[ReadOptions]
) -> Steps[list[Got]]:
    """Reads any number of keys. Returns the results in input order, or raises `BatchError` if any fails.

    A `timeout` on the call or the client limits the whole call. Otherwise, it continues while nodes respond.
    """
    timeout = options.pop("timeout", None)
    requests = [_keys.read_request(bucket, it) for it in _arguments(keys, options, _GET)]
    return _all_or_raise((yield from _run(cluster, requests, parse_got, cluster.timer(timeout))))


def put_many(
    cluster: Cluster,
    bucket: str,
    entries: Mapping[str, Data] | Mapping[bytes, Data] | Iterable[tuple[Data, Data] | Entry],
    *,
    ttl: Ttl | None = None,
    content_type: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[list[Written]]:
    """Writes any number of distinct keys. Returns the results in input order, or raises `BatchError`.

    The writes are independent: some may fail while others succeed. `timeout` is as in `get_many`.
    """
    timeout = options.pop("timeout", None)
    puts = _with_values(entries, {**options, "ttl": ttl, "content_type": content_type}, _PUT)
    requests = [_keys.write_request("PUT", bucket, **it) for it in puts]
    return _all_or_raise((yield from _run(cluster, requests, parse_written, cluster.timer(timeout))))


def patch_many(
    cluster: Cluster,
    bucket: str,
    entries: Mapping[str, Patch] | Mapping[bytes, Patch] | Iterable[tuple[Data, Patch] | Entry],
    *,
    ttl: Ttl | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[list[Written]]:
    """Patches any number of different documents, each as `patch` does. The results are as in `put_many`."""
    timeout = options.pop("timeout", None)
    patches = _with_values(entries, {**options, "ttl": ttl}, _PATCH)
    requests = [_keys.patch_request(bucket, **it) for it in patches]
    return _all_or_raise((yield from _run(cluster, requests, parse_written, cluster.timer(timeout))))


def delete_many(
    cluster: Cluster,
    bucket: str,
    keys: Iterable[Data | Entry],
    *,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[list[Written]]:
    """Deletes any number of distinct keys. Returns the results in input order, or raises `BatchError`.

    The deletes are independent: some may fail while others succeed. `timeout` is as in `get_many`.
    """
    timeout = options.pop("timeout", None)
    deletes = _arguments(keys, options, _DELETE)
    _reject_duplicates(deletes)
    requests = [_keys.write_request("DELETE", bucket, **it) for it in deletes]
    timer = cluster.timer(timeout)
    results: dict[int, Written | QuorateError] = {}
    pending = dict(enumerate(requests))
    for pause in islice(backoff(), _keys.DELETE_ROUNDS_MAX):
        reads = {at: _keys.read_before(it, r) for at, it in pending.items() if _keys.must_read(it)}
        for at, got in zip(reads, (yield from _run(cluster, reads.values(), parse_got, timer)), strict=True):
            try:
                if isinstance(got, QuorateError):
                    raise got
                pending[at] = _keys.limit_delete(pending[at], got)
            except QuorateError as error:
                results[at] = pending.pop(at).final_error(error)
        written = yield from _run(cluster, pending.values(), parse_written, timer)
        results.update(zip(pending, written, strict=True))
        pending = {at: requests[at] for at, it in pending.items() if _keys.must_read_again(it, results[at])}
        if not pending:
            break
        yield from timer.wait(Pause(pause))
    return _all_or_raise([results[at] for at in range(len(requests))])


def _all_or_raise(results: list[T | QuorateError]) -> list[T]:
    failures = [it for it in results if isinstance(it, QuorateError)]
    if not failures:
        return cast(list[T], results)
    unknown = [it for it in failures if it.maybe_applied]
    applied = sum(isinstance(it, Written) for it in results)
    counts = f"writes applied: {applied}, with an unknown outcome: {len(unknown)}"
    outcome = counts if applied or unknown else "nothing was applied"
    cause = (unknown or failures)[0]
    error = BatchError(
        f"{len(failures)} of {len(results)} keys failed ({outcome}). This error's `results` has each key's "
        f"result or error; repeat only those that failed. Entry {results.index(cause)}: {cause}"
    )
    error.results, error.maybe_applied = results, bool(applied or unknown)
    error.code, error.limit, error.cause_code = cause.code, cause.limit, cause.cause_code
    raise error from cause


def _arguments(
    entries: Iterable[Any], common: Mapping[str, object], validator: ArgumentValidator
) -> list[Json]:
    """Returns the checked arguments of the single call for each entry."""
    if isinstance(entries, Data | Mapping):
        raise invalid(f"give a list of keys, not one {type(entries).__name__}")
    calls = []
    for entry in entries:
        if not isinstance(entry, Entry):
            entry = Entry(*entry) if isinstance(entry, tuple) and len(entry) == 2 else Entry(entry)
        overrides = {name: value for name, value in vars(entry).items() if value is not ... or name == "key"}
        calls.append({**common, **validator.check((), overrides)[1]})
    return calls


def _with_values(
    entries: Iterable[Any], common: Mapping[str, object], validator: ArgumentValidator
) -> list[Json]:
    writes = _arguments(entries.items() if isinstance(entries, Mapping) else entries, common, validator)
    if any("value" not in it for it in writes):
        raise invalid("each entry needs a key and a value")
    _reject_duplicates(writes)
    return writes


def _reject_duplicates(writes: list[Json]) -> None:
    """A node sees only one batch at a time, so it cannot check a whole call."""
    seen = set()
    for write in writes:
        name = to_bytes(write["key"]), to_bytes(write.get("sort", ""))
        if name in seen:
            raise invalid(
                f"the key {write['key']!r} is given twice; writes are unordered, so keys must be unique"
            )
        seen.add(name)


def _run(
    cluster: Cluster, requests: Iterable[Request], parse: Callable[[Json], T], timer: Timer
) -> Steps[list[T | QuorateError]]:
    results: list[T | QuorateError] = []
    for batch in _split_batches(requests, cluster.batch_size):
        began = time.monotonic()
        responses = yield from _Batch(cluster, batch, parse, timer).run()
        cluster.batch_size.adapt(sum(it.size for it in batch), time.monotonic() - began, timer.timeout)
        results += responses
        if not timer.is_strict and not all(isinstance(it, Unavailable | UnknownOutcome) for it in responses):
            timer.reset(timer.timeout)
    return results


@dataclass
class _Operation:
    request: Request
    fields: Json
    size: int


def _split_batches(requests: Iterable[Request], limit: BatchSize) -> Iterator[list[_Operation]]:
    batch: list[_Operation] = []
    size = 0
    for operation in map(_operation_of, requests):
        if batch and (len(batch) == _OPERATIONS_MAX or size + operation.size > limit.bytes):
            yield batch
            batch = []
            size = 0
        batch.append(operation)
        size += operation.size
    if batch:
        yield batch


def _operation_of(request: Request) -> _Operation:
    headers = request.headers
    given = request.query | {
        "op": request.query.get("op", request.method.lower()),
        "bucket": request.path.removeprefix("/kv/"),
        "value": request.body if request.method in ("PUT", "POST") else None,
        "content_type": headers.get("Content-Type"),
        "context": headers.get("X-Quorate-Context"),
        "if_match": headers.get("If-Match", "")[1:-1] or None,
        "if_exists": headers.get("If-Match") == "*" or None,
        "if_absent": "If-None-Match" in headers or None,
    }
    fields: Json = {name: value for name, value in given.items() if value is not None and value is not ...}
    for name in fields.keys() & {"key", "sort", "value"}:
        fields[f"{name}_base64"] = b64encode(to_bytes(fields.pop(name))).decode()
    return _Operation(request, fields, len(json.dumps(fields)))


class _Batch(Generic[T]):
    """A batch with retries. Each attempt resends only the unfinished operations, with their original ids."""

    def __init__(
        self, cluster: Cluster, operations: list[_Operation], parse: Callable[[Json], T], timer: Timer
    ) -> None:
        self._timer = timer
        # Do not extend the timeout if an earlier batch used most of it without getting a response.
        self._may_extend = not timer.is_strict and timer.remaining() > timer.timeout / 2
        self._size = len(operations)
        self._cluster = cluster
        self._parse = parse
        self._pending = dict(enumerate(operations))
        self._failures: dict[int, QuorateError] = {}
        self._results: dict[int, T | QuorateError] = {}

    def run(self) -> Steps[list[T | QuorateError]]:
        timer = self._timer
        first = self._pending[0]
        if first.size > BATCH_BYTES_MAX:
            # Send it as a single request: without base64, the value may still fit.
            try:
                return [(yield from call(self._cluster, first.request, lambda it, _: self._parse(it), timer))]
            except QuorateError as error:
                return [error]
        try:
            while self._pending:
                attempts = RetryLoop(self._cluster, timer, "plain", needs_time=self._needs_ids)
                yield from attempts.run(self._attempt)
                if self._may_extend:
                    timer.reset(timer.timeout)
                elif self._pending and timer.remaining() < timer.timeout / 10:
                    raise Unavailable("the call timed out; raise `timeout`, or give fewer keys")
        except QuorateError as error:
            for at, operation in self._pending.items():
                self._results[at] = operation.request.final_error(self._failures.get(at, error))
        return [self._results[at] for at in sorted(self._results)]

    def _needs_ids(self) -> bool:
        return any(operation.request.needs_id() for operation in self._pending.values())

    def _attempt(self, node: Node, deadline: Deadline) -> Steps[None]:
        """Sends one part. Raises an error unless the batch made progress or was split."""
        part = dict(islice(self._pending.items(), self._size))
        seconds = deadline.remaining()
        deadline.may_extend = True
        deadline.is_divisible = len(part) > 1
        deadline.may_outlast_call = self._may_extend
        try:
            yield from self._send(part, node, deadline)
        except QuorateError as error:
            if len(part) == 1 or not is_retryable(error) or deadline.remaining() > seconds / 2:
                raise
            if not concerns_request(error):
                node.avoid()
            self._size = max(len(part) // _SPLIT_PARTS, 1)

    def _send(self, part: dict[int, _Operation], node: Node, deadline: Deadline) -> Steps[None]:
        self._failures = {}
        try:
            reply = yield from self._cluster.exchange(
                node, self._encode(part, deadline.remaining()), deadline
            )
            responses = parse_response(node.address, reply, lambda body, _: self._decode(part, body))
        except QuorateError as error:
            for operation in part.values():
                operation.request.record_failure(self._cluster, error)
            raise
        for at, result, was_resent in responses:
            request = self._pending[at].request
            if isinstance(result, QuorateError):
                request.record_failure(self._cluster, result)
                if is_retryable(result):
                    self._failures[at] = result
                    # Move the operation to the end, so that it does not delay the other parts.
                    self._pending[at] = self._pending.pop(at)
                    continue
                result = request.final_error(result)
            else:
                request.record_success(self._cluster, was_resent=was_resent)
            self._results[at] = result
            del self._pending[at]
        for failure in self._failures.values():
            # Reaching the response size limit is not a node failure, provided that the batch made progress.
            if failure.limit != "batch_answer_bytes" or len(self._failures) == len(responses):
                raise failure

    def _encode(self, part: dict[int, _Operation], seconds: float) -> HttpRequest:
        operations = []
        for operation in part.values():
            request = operation.request
            request.assign_id(self._cluster)
            identity = {"op_id": request.op_id, "retry": request.maybe_applied} if request.op_id else {}
            operations.append(operation.fields | identity)
        timeout = duration(node_timeout(seconds))
        body = json.dumps({"operations": operations, "timeout": timeout}).encode()
        return HttpRequest("POST", "/kv/_batch", {"Content-Type": "application/json"}, body)

    def _decode(self, part: dict[int, _Operation], body: Json) -> list[tuple[int, T | QuorateError, bool]]:
        return [
            (at, parse_error(it["error"]) if "error" in it else self._parse(it), it.get("resent", False))
            for at, it in zip(part, body["results"], strict=True)
        ]
