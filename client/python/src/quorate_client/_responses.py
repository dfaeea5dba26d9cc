"""Converts the response of a node, or of a proxy in front of it, into a result or an error."""

import json
from collections.abc import Callable
from typing import TypeVar

from ._errors import ERRORS_BY_CODE, BadAnswer, QuorateError, Unavailable, UnknownOutcome, with_code
from ._http import Address, Reply
from ._json import decode
from ._results import Json

T = TypeVar("T")

_MALFORMED = (ValueError, LookupError, TypeError, AttributeError)


def parse_response(address: Address, reply: Reply, parse: Callable[[Json, Reply], T]) -> T:
    try:
        body = {} if reply.status in (204, 304) else decode(reply.body.decode())
        if "error" not in body:
            return parse(body, reply)
    except _MALFORMED:
        pass
    raise parse_rejection(address, reply)


def parse_rejection(address: Address, reply: Reply) -> QuorateError:
    try:
        error = parse_error(json.loads(reply.body)["error"])
    except _MALFORMED:
        error = _proxy_error(address, reply)
    seconds = reply.header(b"retry-after")
    error._retry_after = float(seconds) if seconds.isdecimal() else 0
    return error


def parse_error(fields: Json) -> QuorateError:
    error = with_code(ERRORS_BY_CODE[fields["code"]](fields["message"]), fields["code"])
    error.limit = fields.get("limit")
    error.cause_code = fields.get("cause")
    problem = fields.get("problem") or fields["message"]
    error._without_outcome = f"{problem}. {fields['advice']}" if "advice" in fields else problem
    error._is_final = error._is_definite = fields.get("definite", False)
    return error


def _proxy_error(address: Address, reply: Reply) -> QuorateError:
    kind = reply.header(b"content-type") or "no content type"
    text = (
        f"{address} did not respond like a Quorate node: status {reply.status}, {kind}, "
        f"{reply.body[:60]!r}. Check the address, and any proxy in front of the node"
    )
    if reply.status in (502, 503, 504):
        return UnknownOutcome(text)
    if reply.status in (408, 429):
        return with_code(Unavailable(text), "overloaded")
    error = BadAnswer(text)
    # A 4xx status means that the proxy did not forward the request.
    error._is_final = 400 <= reply.status < 500
    return error
