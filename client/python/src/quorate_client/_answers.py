"""Turns the answer of a node, or of a proxy in front of it, into a result or an error."""

import json
from collections.abc import Callable
from typing import TypeVar

from ._errors import BY_CODE, BadAnswer, QuorateError, Unavailable, UnknownOutcome, coded
from ._http import Address, Reply
from ._json import decode
from ._results import Json

T = TypeVar("T")

_MALFORMED = (ValueError, LookupError, TypeError, AttributeError)


def result_of(address: Address, reply: Reply, parse: Callable[[Json, Reply], T]) -> T:
    try:
        body = {} if reply.status in (204, 304) else decode(reply.body.decode())
        if "error" not in body:
            return parse(body, reply)
    except _MALFORMED:
        pass
    raise refusal_of(address, reply)


def refusal_of(address: Address, reply: Reply) -> QuorateError:
    try:
        error = error_of(json.loads(reply.body)["error"])
    except _MALFORMED:
        error = _of_proxy(address, reply)
    seconds = reply.header(b"retry-after")
    error._retry_after = float(seconds) if seconds.isdecimal() else 0
    return error


def error_of(refusal: Json) -> QuorateError:
    error = coded(BY_CODE[refusal["code"]](refusal["message"]), refusal["code"])
    error.limit = refusal.get("limit")
    error.cause_code = refusal.get("cause")
    problem = refusal.get("problem") or _problem_of_0_4(refusal["message"])
    error._without_outcome = f"{problem}. {refusal['advice']}" if "advice" in refusal else problem
    error._is_final = error._is_definite = refusal.get("definite", False)
    return error


def _problem_of_0_4(message: str) -> str:
    """Compatibility with release 0.4.0, which sends no `problem`. No other code may interpret a message."""
    return message.replace("; nothing was applied", "")


def _of_proxy(address: Address, reply: Reply) -> QuorateError:
    kind = reply.header(b"content-type") or "no content type"
    text = (
        f"{address} did not respond like a Quorate node: status {reply.status}, {kind}, "
        f"{reply.body[:60]!r}. Check the address, and any proxy in front of the node"
    )
    if reply.status in (502, 503, 504):
        return UnknownOutcome(text)
    if reply.status in (408, 429):
        return coded(Unavailable(text), "overloaded")
    error = BadAnswer(text)
    # With these statuses, a proxy has not passed the request on.
    error._is_final = 400 <= reply.status < 500
    return error
