"""One request with all its attempts: which node to ask, when to give up, and what the failures mean together.

Nothing here does IO. An operation is a generator: it yields a `Send` or a `Pause`, and is sent the result.
So `Client` and `AsyncClient` run the same code.

Once an attempt of a write may have reached a node, no later refusal makes its outcome "not applied", unless
the node calls it definite.
"""

import json
import math
import random
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar
from urllib.parse import quote, urlsplit

from ._errors import BY_CODE, BadAnswer, InvalidArgument, QuorateError, Unavailable, UnknownOutcome
from ._ids import Ids
from ._results import Json

T = TypeVar("T")

# A request ends after so many failures that another node might not have had, or one for each node.
FEW = 3
# The pause in seconds before an operation that outlasts failures begins anew.
PAUSE = 0.25
# A node hangs up on a longer body, and that could look like a lost answer.
BODY_BYTES_MAX = 4 << 20


@dataclass(slots=True)
class Send:
    """Asks for an HTTP request. The result is a `Reply`, or the error that took its place."""

    node: str
    method: str
    target: str
    headers: dict[str, str]
    body: bytes | None
    connect_timeout: float
    timeout: float


@dataclass(slots=True)
class Reply:
    status: int
    headers: Mapping[str, str]
    body: bytes


@dataclass(slots=True)
class Pause:
    seconds: float


@dataclass(slots=True)
class Emit(Generic[T]):
    """Hands an element to the caller of an iterator."""

    element: T


Steps = Generator[Send | Pause, Any, T]
Stream = Generator[Send | Pause | Emit[T], Any, None]


class Cluster:
    """The nodes, and the one in use. Threads may share it: a race only changes which node is asked."""

    def __init__(self, nodes: Sequence[str], token: str, timeout: float) -> None:
        self.nodes = [_address(node) for node in nodes]
        if not self.nodes:
            raise InvalidArgument("give the address of at least one node, such as http://127.0.0.1:8400")
        token = token.strip()
        if not token or not _is_header(token):
            raise InvalidArgument("that is no token; `quorate tls token` makes one")
        self.headers = {"Authorization": f"Bearer {token}", "Accept": "application/json"}
        self.timeout = timeout
        self.current = 0
        self.ids = Ids()

    def seconds(self, timeout: float | None) -> float:
        """Returns the timeout of a call that may have its own."""
        return self.timeout if timeout is None else timeout


@dataclass(slots=True)
class Request:
    method: str
    path: str
    query: Mapping[str, object] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | None = None
    timeout: float | None = None
    wait: float | None = None
    """How long the node may wait for a change. The timeout begins after that."""
    has_op_id: bool = False
    again: str | None = None
    """The operation id of an earlier call that may have been applied."""


def call(cluster: Cluster, request: Request, parse: Callable[[Json, Reply], T]) -> Steps[T]:
    """Sends a request until it succeeds, fails for good, or runs out of time."""
    timeout = cluster.seconds(request.timeout)
    if not 0 < timeout < math.inf:
        raise InvalidArgument("a timeout is a number of seconds above zero; nothing was applied")
    for name, value in request.headers.items():
        if not _is_header(value):
            raise InvalidArgument(f"{value!r} cannot be sent as {name}; nothing was applied")
    if request.body and len(request.body) > BODY_BYTES_MAX:
        raise InvalidArgument(f"a value has at most {BODY_BYTES_MAX} bytes; nothing was applied")
    nodes, is_write = cluster.nodes, request.method != "GET"
    waits_until = time.monotonic() + (request.wait or 0)
    deadline = waits_until + timeout
    # A node that hangs gets only a share of the time, so that others can still be asked.
    share = timeout / min(len(nodes), FEW)
    is_unknown, few, pauses = bool(request.again), 0, backoff()
    op_id, is_dated = request.again, True
    failures: dict[str, QuorateError] = {}
    at = first = cluster.current
    while True:
        now = time.monotonic()
        wait = max(waits_until - now, 0)
        seconds = max(min(share, deadline - now - wait), 0.001)
        try:
            if request.has_op_id and not op_id:
                is_dated = cluster.ids.is_fresh() or (yield from _ask_time(cluster, nodes[at], seconds))
                op_id = cluster.ids.begin(is_dated=is_dated)
                seconds = max(min(seconds, deadline - time.monotonic()), 0.001)
            attempt = _attempt(cluster, nodes[at], request, seconds, wait, op_id, is_repeat=is_unknown)
            reply, _ = yield from _exchange(cluster, attempt)
            answer = _read(nodes[at], reply, parse)
            if op_id and not is_unknown and "x-quorate-resent" not in reply.headers:
                cluster.ids.end(op_id)
            return answer
        except QuorateError as failure:
            error = failure
        if op_id and not is_unknown and error.code in ("conflict", "not_found"):
            cluster.ids.end(op_id)
        if error._is_definite:
            raise error
        is_unknown |= is_write and isinstance(error, UnknownOutcome | BadAnswer)
        # While nothing can have been applied, the write may take an id with a better date.
        is_early = error.limit == "future_date" and not is_unknown
        if is_early or not (is_dated or is_unknown):
            op_id = None
        failures[nodes[at]] = error
        # A busy key that names a limit has forgotten the operation id. No retry can learn the outcome.
        is_forgotten = isinstance(error, UnknownOutcome) and error.limit is not None
        if is_forgotten or not (is_early or error.code in _RETRIED_FEW + _RETRIED):
            raise _unknown(error, None) if is_unknown else error
        few += is_early or error.code in _RETRIED_FEW
        at = cluster.current = (at + 1) % len(nodes)
        pause = next(pauses) if at == first else 0
        # No attempt begins in the last tenth: the deadline would turn "not applied" into "unknown".
        if few >= max(FEW, len(nodes)) or time.monotonic() + pause > deadline - timeout / 10:
            error = _summary(failures)
            raise _unknown(error, op_id) if is_unknown else error
        if pause:
            yield Pause(pause)


_UNANSWERED = ("unreachable", "no_answer")
_RETRIED = (*_UNANSWERED, "overloaded", "stale", "unknown_outcome", "index_building")
_RETRIED_FEW = ("unavailable", "internal", "bad_answer", "untrusted")


def unreachable(why: str) -> QuorateError:
    """The result of a `Send` of which nothing has left the client."""
    return _coded(Unavailable(why), "unreachable")


def no_answer(why: str) -> QuorateError:
    """The result of a `Send` that may have arrived."""
    return _coded(UnknownOutcome(why), "no_answer")


def _coded(error: QuorateError, code: str) -> QuorateError:
    error.code = code
    return error


def _exchange(cluster: Cluster, send: Send) -> Steps[tuple[Reply, bool]]:
    """Returns the reply, and whether it has the cluster's time. Raises the error that took its place."""
    sent = time.monotonic()
    result = yield send
    if not isinstance(result, Reply):
        raise result
    return result, cluster.ids.heard(result.headers.get("x-quorate-time"), sent)


def _ask_time(cluster: Cluster, node: str, seconds: float) -> Steps[bool]:
    """Returns False if the node does not know the cluster's time."""
    try:
        _, has_time = yield from _exchange(
            cluster, Send(node, "GET", "/health/live", {}, None, seconds, seconds)
        )
    except (UnknownOutcome, BadAnswer) as error:
        # The write itself has not left the client.
        raise unreachable(str(error)) from error
    return has_time


def _attempt(
    cluster: Cluster,
    node: str,
    request: Request,
    seconds: float,
    wait: float,
    op_id: str | None,
    *,
    is_repeat: bool,
) -> Send:
    query, headers = dict(request.query), cluster.headers | request.headers
    if not request.path.startswith("/v1/"):
        # The node gives up first, so that its answer arrives in time.
        query["timeout"] = duration(seconds - min(seconds / 10, 0.25))
    if request.wait is not None:
        query["wait"] = duration(wait)
    if op_id:
        headers["X-Quorate-Op-Id"] = op_id
        # Without the mark, a node takes an id with a recent date for a first attempt.
        query["retry"] = is_repeat or None
    pairs = "&".join(f"{name}={_parameter(value)}" for name, value in query.items() if value is not None)
    target = f"{request.path}?{pairs}" if pairs else request.path
    return Send(node, request.method, target, headers, request.body, seconds, seconds + wait)


def _read(node: str, reply: Reply, parse: Callable[[Json, Reply], T]) -> T:
    try:
        body = {} if reply.status in (204, 304) else json.loads(reply.body)
        if "error" not in body:
            return parse(body, reply)
        refusal = body["error"]
        error = _coded(BY_CODE[refusal["code"]](refusal["message"]), refusal["code"])
        error.limit = refusal.get("limit")
        error._is_definite = refusal.get("definite", False)
    except (ValueError, LookupError, TypeError, AttributeError):
        kind = reply.headers.get("content-type", "no content type")
        raise BadAnswer(
            f"{node} does not answer as a Quorate node does: status {reply.status}, {kind}, "
            f"{reply.body[:60]!r}. Check the address, and any proxy in front of the node"
        ) from None
    raise error


def _summary(failures: dict[str, QuorateError]) -> QuorateError:
    """Returns the most telling failure of those that the nodes had last."""
    answers = [error for error in failures.values() if error.code not in _UNANSWERED]
    if not answers:
        tried = "; ".join(f"{node}: {error}" for node, error in failures.items())
        return Unavailable(f"no node has answered ({tried}). Check the addresses, and that the nodes run")
    # A stopping node says "unknown" to reads too. For writes, the caller keeps track of that.
    return Unavailable(str(answers[-1])) if isinstance(answers[-1], UnknownOutcome) else answers[-1]


def _unknown(cause: QuorateError, op_id: str | None) -> UnknownOutcome:
    # That holds only for the last attempt.
    why = str(cause).replace("; nothing was applied", "")
    advice = f"Repeat it with again={op_id!r}" if op_id else "Read before you repeat it"
    error = UnknownOutcome(f"the write may or may not have been applied: {why}. {advice}")
    error.op_id, error.limit, error.__cause__ = op_id, cause.limit, cause
    return error


def not_repeatable(error: UnknownOutcome) -> UnknownOutcome:
    """For a write that has read first: the same call would read again, and send another write."""
    assert isinstance(error.__cause__, QuorateError)
    return _unknown(error.__cause__, None)


def backoff() -> Iterator[float]:
    """Yields pauses: each is random, below a limit that doubles."""
    limit = 0.02
    while True:
        yield random.uniform(0, limit)
        limit = min(limit * 2, 1)


def duration(seconds: float) -> str:
    return f"{millis(seconds)}ms"


def millis(seconds: float) -> int:
    """Rounds up, because a ttl of zero means "for ever"."""
    if not 0 <= seconds < math.inf:
        raise InvalidArgument(f"{seconds} is no duration in seconds; nothing was applied")
    return math.ceil(seconds * 1000)


def to_bytes(data: str | bytes) -> bytes:
    if isinstance(data, str):
        return data.encode(errors="surrogateescape")
    # Not `bytes(data)` alone, which makes five zeros of the number 5.
    return data if isinstance(data, bytes) else bytes(memoryview(data))


def path(root: str, *names: str | bytes) -> str:
    # URL libraries drop the segments "." and "..", unless they are escaped.
    return "/".join([root, *(quote(to_bytes(name), safe="").replace(".", "%2E") for name in names)])


def _parameter(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return quote(to_bytes(value if isinstance(value, str | bytes) else str(value)), safe="")


def _is_header(text: str) -> bool:
    return text.isascii() and text.isprintable() and text == text.strip()


def _address(node: str) -> str:
    try:
        url = urlsplit(node)
        if url.scheme in ("http", "https") and url.hostname and url.port != 0:
            return f"{url.scheme}://{url.netloc}{url.path.rstrip('/')}"
    except ValueError:
        pass
    raise InvalidArgument(f"{node!r} is no address of a node, such as http://127.0.0.1:8400")
