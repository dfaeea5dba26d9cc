"""Operations on many keys. Each key has the request of the single call, and batches carry these."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from itertools import islice
from typing import Any, Generic, TypeVar, Unpack

from . import _keys
from ._answers import error_of, result_of
from ._arguments import Data, Omitted, Parameters, duration, invalid, to_bytes
from ._call import Request, call, node_timeout
from ._cluster import Cluster, Message, Node
from ._errors import QuorateError, Unavailable, UnknownOutcome
from ._http import Deadline
from ._keys import Patch, ReadOptions, WriteOptions
from ._results import Got, Json, Written, got_of, written_of
from ._retry import Attempts, is_retried
from ._steps import Steps, Timer

T = TypeVar("T")

# A node starts so many operations together, and they share messages and syncs.
_OPERATIONS_MAX = 128
# nginx takes 1 MiB by default. The rest is for the operation ids.
_BYTES_MAX = 1_000_000
# A batch that times out is split into so many parts: the size of its answer is not known beforehand.
_PARTS = 8


@dataclass(frozen=True)
class Entry:
    """A key in a call on many keys, with arguments of its own. They mean the same as in the single call."""

    key: Data
    value: Data | Patch | Omitted = ...
    _: KW_ONLY
    sort: Data | Omitted = ...
    context: str | None | Omitted = ...
    if_match: Got | Omitted = ...
    if_absent: bool | Omitted = ...
    if_version: int | Omitted = ...
    ttl: float | None | Omitted = ...
    content_type: str | None | Omitted = ...
    again: str | None | Omitted = ...


_GET = Parameters(_keys.get)
_PUT = Parameters(_keys.put)
_PATCH = Parameters(_keys.patch)
_DELETE = Parameters(_keys.delete)


def get_many(
    cluster: Cluster, bucket: str, keys: Iterable[Data | Entry], **options: Unpack[ReadOptions]
) -> Steps[list[Got | QuorateError]]:
    """Reads any number of keys. Returns for each, in order, what `get` would return or raise.

    A `timeout` of the call or the client bounds the whole call. Without one, it goes on while nodes answer.
    """
    timeout = options.pop("timeout", None)
    requests = [_keys.read_request(bucket, it) for it in _arguments(keys, options, _GET)]
    return (yield from _run(cluster, requests, got_of, cluster.timer(timeout)))


def put_many(
    cluster: Cluster,
    bucket: str,
    entries: Mapping[str, Data] | Mapping[bytes, Data] | Iterable[tuple[Data, Data] | Entry],
    *,
    ttl: float | None = None,
    content_type: str | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[list[Written | QuorateError]]:
    """Writes any number of different keys. Returns for each, in order, what `put` would return or raise.

    The writes are independent: some may fail while others succeed. `timeout` is as in `get_many`.
    """
    timeout = options.pop("timeout", None)
    puts = _with_values(entries, {**options, "ttl": ttl, "content_type": content_type}, _PUT)
    requests = [_keys.write_request("PUT", bucket, **it) for it in puts]
    return (yield from _run(cluster, requests, written_of, cluster.timer(timeout)))


def patch_many(
    cluster: Cluster,
    bucket: str,
    entries: Mapping[str, Patch] | Mapping[bytes, Patch] | Iterable[tuple[Data, Patch] | Entry],
    *,
    ttl: float | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[list[Written | QuorateError]]:
    """Patches any number of different documents, each as `patch` does. The results are as in `put_many`."""
    timeout = options.pop("timeout", None)
    patches = _with_values(entries, {**options, "ttl": ttl}, _PATCH)
    requests = [_keys.patch_request(bucket, **it) for it in patches]
    return (yield from _run(cluster, requests, written_of, cluster.timer(timeout)))


def delete_many(
    cluster: Cluster,
    bucket: str,
    keys: Iterable[Data | Entry],
    *,
    r: int | None = None,
    **options: Unpack[WriteOptions],
) -> Steps[list[Written | QuorateError]]:
    """Deletes any number of different keys. Returns for each, in order, what `delete` would return or raise.

    The deletes are independent: some may fail while others succeed. `timeout` is as in `get_many`.
    """
    timeout = options.pop("timeout", None)
    deletes = _arguments(keys, options, _DELETE)
    _refuse_repeats(deletes)
    requests = dict(enumerate(_keys.write_request("DELETE", bucket, **it) for it in deletes))
    reads = {at: _keys.read_before(it, r) for at, it in requests.items() if _keys.must_read(it)}
    timer = cluster.timer(timeout)
    results: dict[int, Written | QuorateError] = {}
    for at, got in zip(reads, (yield from _run(cluster, reads.values(), got_of, timer)), strict=True):
        try:
            if isinstance(got, QuorateError):
                raise got
            _keys.limit_delete(requests[at], got)
        except QuorateError as error:
            results[at] = requests.pop(at).verdict(error)
    results.update(
        zip(requests, (yield from _run(cluster, requests.values(), written_of, timer)), strict=True)
    )
    return [results[at] for at in range(len(deletes))]


def _arguments(entries: Iterable[Any], common: Mapping[str, object], single: Parameters) -> list[Json]:
    """Returns the checked arguments of the single call for each entry."""
    if isinstance(entries, Data | Mapping):
        raise invalid(f"give a list of keys, not one {type(entries).__name__}")
    calls = []
    for entry in entries:
        if not isinstance(entry, Entry):
            entry = Entry(*entry) if isinstance(entry, tuple) and len(entry) == 2 else Entry(entry)
        own = {name: value for name, value in vars(entry).items() if value is not ... or name == "key"}
        single.check((), own)
        calls.append({**common, **own})
    return calls


def _with_values(entries: Iterable[Any], common: Mapping[str, object], single: Parameters) -> list[Json]:
    writes = _arguments(entries.items() if isinstance(entries, Mapping) else entries, common, single)
    if any("value" not in it for it in writes):
        raise invalid("each entry needs a key and a value")
    _refuse_repeats(writes)
    return writes


def _refuse_repeats(writes: list[Json]) -> None:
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
    for chunk in _chunks(requests):
        answers = yield from _Batch(cluster, chunk, parse, timer).run()
        results += answers
        if not timer.is_strict and not all(isinstance(it, Unavailable | UnknownOutcome) for it in answers):
            timer.reset(timer.timeout)
    return results


@dataclass
class _Operation:
    request: Request
    fields: Json
    size: int


def _chunks(requests: Iterable[Request]) -> Iterator[list[_Operation]]:
    chunk: list[_Operation] = []
    size = 0
    for operation in map(_operation_of, requests):
        if chunk and (len(chunk) == _OPERATIONS_MAX or size + operation.size > _BYTES_MAX):
            yield chunk
            chunk = []
            size = 0
        chunk.append(operation)
        size += operation.size
    if chunk:
        yield chunk


def _operation_of(request: Request) -> _Operation:
    headers = request.headers
    given = request.query | {
        "op": request.query.get("op", request.method.lower()),
        "bucket": request.path.removeprefix("/kv/"),
        "value": request.body if request.method in ("PUT", "POST") else None,
        "content_type": headers.get("Content-Type"),
        "context": headers.get("X-Quorate-Context"),
        "if_match": headers.get("If-Match", "").strip('"') or None,
        "if_absent": "If-None-Match" in headers or None,
    }
    fields: Json = {name: value for name, value in given.items() if value is not None and value is not ...}
    for name in fields.keys() & {"key", "sort", "value"}:
        fields[f"{name}_base64"] = b64encode(to_bytes(fields.pop(name))).decode()
    return _Operation(request, fields, len(json.dumps(fields)))


class _Batch(Generic[T]):
    """Each attempt sends only the operations that have no final result yet, under their first ids."""

    def __init__(
        self, cluster: Cluster, operations: list[_Operation], parse: Callable[[Json], T], timer: Timer
    ) -> None:
        self._timer = timer
        # After an earlier batch has used up the time without an answer, this one gets no more.
        self._may_extend = not timer.is_strict and timer.left() > timer.timeout / 2
        self._size = len(operations)
        self._cluster = cluster
        self._parse = parse
        self._pending = dict(enumerate(operations))
        self._failures: dict[int, QuorateError] = {}
        self._results: dict[int, T | QuorateError] = {}

    def run(self) -> Steps[list[T | QuorateError]]:
        timer = self._timer
        first = self._pending[0]
        if first.size > _BYTES_MAX:
            # Without base64, the value may still fit.
            try:
                return [(yield from call(self._cluster, first.request, lambda it, _: self._parse(it), timer))]
            except QuorateError as error:
                return [error]
        try:
            while self._pending:
                attempts = Attempts(self._cluster, timer, "plain", needs_time=self._needs_ids)
                yield from attempts.run(self._attempt)
                if self._may_extend:
                    timer.reset(timer.timeout)
                elif self._pending and timer.left() < timer.timeout / 10:
                    raise Unavailable("the call timed out; raise `timeout`, or give fewer keys")
        except QuorateError as error:
            for at, operation in self._pending.items():
                self._results[at] = operation.request.verdict(self._failures.get(at, error))
        return [self._results[at] for at in sorted(self._results)]

    def _needs_ids(self) -> bool:
        return any(operation.request.needs_id() for operation in self._pending.values())

    def _attempt(self, node: Node, deadline: Deadline) -> Steps[None]:
        """Returns if the batch has got further, or was split."""
        part = dict(islice(self._pending.items(), self._size))
        seconds = deadline.left()
        try:
            yield from self._send(part, node, deadline)
        except QuorateError as error:
            if len(part) == 1 or not is_retried(error) or deadline.left() > seconds / 2:
                raise
            node.avoid()
            self._size = max(len(part) // _PARTS, 1)

    def _send(self, part: dict[int, _Operation], node: Node, deadline: Deadline) -> Steps[None]:
        self._failures = {}
        try:
            reply = yield from self._cluster.exchange(node, self._encode(part, deadline.left()), deadline)
            answers = result_of(node.address, reply, lambda body, _: self._decode(part, body))
        except QuorateError as error:
            for operation in part.values():
                operation.request.failed(self._cluster, error)
            raise
        for at, result, was_resent in answers:
            request = self._pending[at].request
            if isinstance(result, QuorateError):
                request.failed(self._cluster, result)
                if is_retried(result):
                    self._failures[at] = result
                    # It goes to the end, so that it does not hold up the other parts.
                    self._pending[at] = self._pending.pop(at)
                    continue
                result = request.verdict(result)
            else:
                request.succeeded(self._cluster, was_resent=was_resent)
            self._results[at] = result
            del self._pending[at]
        for failure in self._failures.values():
            # A full answer is no failure of the node, as long as each batch gets further.
            if failure.limit != "batch_answer_bytes" or len(self._failures) == len(answers):
                raise failure

    def _encode(self, part: dict[int, _Operation], seconds: float) -> Message:
        operations = []
        for operation in part.values():
            request = operation.request
            request.begin(self._cluster)
            identity = {"op_id": request.op_id, "retry": request.is_unknown} if request.op_id else {}
            operations.append(operation.fields | identity)
        timeout = duration(node_timeout(seconds))
        body = json.dumps({"operations": operations, "timeout": timeout}).encode()
        return Message("POST", "/kv/_batch", {"Content-Type": "application/json"}, body)

    def _decode(self, part: dict[int, _Operation], body: Json) -> list[tuple[int, T | QuorateError, bool]]:
        return [
            (at, error_of(it["error"]) if "error" in it else self._parse(it), it.get("resent", False))
            for at, it in zip(part, body["results"], strict=True)
        ]
