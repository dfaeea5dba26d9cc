"""Errors. Only after `UnknownOutcome` or `BatchError` may a write have been applied."""

from typing import Any


class QuorateError(Exception):
    """An operation has failed. The text says what happened, and what to do."""

    maybe_applied = False
    """False if the write was certainly not applied."""

    code = "internal"
    """The error code, as in the HTTP API and the command line."""

    limit: str | None = None
    """The name of the resource limit that caused the error, if any."""

    cause_code: str | None = None
    """Why a node rejected the call, such as `read_quorum`, where `code` is not specific enough."""

    _is_definite = False  # No attempt of the write was applied, not even an earlier one.
    _is_final = False  # If true, the error is not retried, regardless of its code.
    _retry_after = 0.0
    _without_outcome: str | None = None  # The problem and the advice, if the text also states an outcome.


class UnknownOutcome(QuorateError):
    """The write may have been applied, or may still be. `__cause__` is the last failure."""

    maybe_applied = True
    code = "unknown_outcome"

    op_id: str | None = None
    """Repeat the call unchanged with `again=op_id`, and it is applied once. If None, read the key instead."""


class BatchError(QuorateError):
    """Some keys of a call with many keys have failed. The others have succeeded, and are not undone.

    `code` is `unknown_outcome` if any write has that outcome, and otherwise that of the first failure.
    `maybe_applied` is false only if no write was applied.
    """

    results: list[Any]
    """Each key's result or `QuorateError`, in input order. An `UnknownOutcome` has its own `op_id`."""


class Unavailable(QuorateError):
    """Too few nodes are reachable, or they are overloaded. Try again later."""

    code = "unavailable"


class Conflict(QuorateError):
    """The key is not in the state that the call needs: for example, a condition does not hold."""

    code = "conflict"


class LockLost(Conflict):
    """Another client may have acquired the lock during the `with` block, whose writes are not undone."""


class NotFound(QuorateError):
    """There is no such bucket or index, or no value to renew. A read of a missing key is no error."""

    code = "not_found"


class InvalidArgument(QuorateError):
    """The call is invalid, and would fail again."""

    code = "invalid_argument"


class Denied(QuorateError):
    """The node rejects the token, its role, or the host name."""

    code = "denied"


class Untrusted(QuorateError):
    """The client does not trust the node's certificate. Nothing was sent."""

    code = "untrusted"


class BadAnswer(QuorateError):
    """The response did not come from a node. A write that may have reached one raises `UnknownOutcome`."""

    code = "bad_answer"


ERRORS_BY_CODE: dict[str, type[QuorateError]] = {
    "bad_context": InvalidArgument,
    "conflict": Conflict,
    "counter_full": Conflict,
    "denied": Denied,
    "index_building": Unavailable,
    "internal": QuorateError,
    "invalid_argument": InvalidArgument,
    "not_found": NotFound,
    "op_id_reused": Conflict,
    "overloaded": Unavailable,
    "resync": Conflict,
    "stale": Unavailable,
    "too_many_siblings": Conflict,
    "unavailable": Unavailable,
    "unknown_bucket": NotFound,
    "unknown_index": NotFound,
    "unknown_outcome": UnknownOutcome,
    "wrong_site": InvalidArgument,
}


def with_code(error: QuorateError, code: str) -> QuorateError:
    error.code = code
    return error


def not_applied(kind: type[QuorateError], problem: str, advice: str = "") -> QuorateError:
    advice = advice and f". {advice}"
    error = kind(f"{problem}; nothing was applied{advice}")
    error._without_outcome = problem + advice
    return error


def convert_error(error: QuorateError, kind: type[QuorateError]) -> QuorateError:
    """Returns an error of another class with the same text and cause."""
    other = kind(str(error))
    other.cause_code = error.cause_code
    other._without_outcome = error._without_outcome
    return other


def concerns_request(error: QuorateError) -> bool:
    """True if a healthy node may return this error, because of the request's key, index or quorum."""
    if error.limit:
        return error.limit in ("key_queue", "disk_full", "clock_skew", "bucket_dropped", "future_date")
    return error.code in ("unavailable", "unknown_outcome", "stale", "index_building", "internal")
