"""Validates arguments before anything is sent, so that a mistake cannot drop a condition or filter.

Types are checked against the annotations. An optional parameter that must not be None defaults to `...`.
"""

import inspect
import math
import re
from collections.abc import Callable, Mapping, Sequence
from types import EllipsisType, UnionType
from typing import Any, Literal, Union, Unpack, get_args, get_origin, get_type_hints

from ._errors import InvalidArgument, QuorateError, not_applied

Data = str | bytes | bytearray | memoryview
Omitted = EllipsisType
Ttl = float | Literal["never"]

# A node closes the connection on a larger body, which could look like a lost response.
_BODY_BYTES_MAX = 4 << 20
_KEY_BYTES_MAX = 4096
_SORT_BYTES_MAX = 1024

# Names appear in the URL path, where proxies resolve `.` and `..`, and `_batch` is a route.
_NAME = re.compile(r"(?!(\.\.?|_batch)$)[A-Za-z0-9._-]{1,64}")
_HEADER = re.compile(r"(?! )[ -~]*(?<! )")

# Constraints beyond the type: (parameter names, predicate, description for the error message).
_CONSTRAINTS: list[tuple[str, Callable[[Any], object], str]] = [
    ("bucket index name", _NAME.fullmatch, "a name of 1 to 64 letters, digits, '.', '_' or '-'"),
    ("key", lambda it: 0 < len(to_bytes(it)) <= _KEY_BYTES_MAX, f"1 to {_KEY_BYTES_MAX} bytes"),
    ("sort member", lambda it: len(to_bytes(it)) <= _SORT_BYTES_MAX, f"at most {_SORT_BYTES_MAX} bytes"),
    ("context content_type", _HEADER.fullmatch, "printable ASCII"),
    ("again site", lambda it: it and _HEADER.fullmatch(it), "printable ASCII, and not empty"),
    ("timeout max_connections", lambda it: 0 < it < math.inf, "finite and above zero"),
    ("ttl", lambda it: it == "never" if isinstance(it, str) else 0 < it < 2**53, 'above zero, or "never"'),
    ("by", lambda it: -(2**63) <= it < 2**63, "a signed integer of 64 bits"),
    ("feed limit if_version", lambda it: 0 <= it < 2**64, "finite and not negative"),
    ("r pr w pw", lambda it: 0 <= it < 256, "a number of replicas"),
    ("seconds wait retry_for", lambda it: it >= 0, "zero or more seconds"),
    ("lease", lambda it: 1 <= it <= 86_400, "from 1 second to 1 day"),
    ("term start stop", lambda it: not isinstance(it, float) or math.isfinite(it), "finite"),
    ("part", lambda it: [type(number) for number in it] == [int, int], "a pair such as (1, 4)"),
]
_RULES = {name: (test, expected) for names, test, expected in _CONSTRAINTS for name in names.split()}


class ArgumentValidator:
    """Validates arguments against a function's signature, ignoring its first parameter."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._classes: dict[str, tuple[type, ...]] = {}
        self._positional: list[str] = []
        for parameter in list(inspect.signature(function).parameters.values())[1:]:
            hints = {parameter.name: parameter.annotation}
            if get_origin(parameter.annotation) is Unpack:
                hints = get_type_hints(get_args(parameter.annotation)[0])
            elif parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
                self._positional.append(parameter.name)
            self._classes |= {name: _classes_of(hint) for name, hint in hints.items()}

    def check(self, args: Sequence[object], kwargs: Mapping[str, object]) -> tuple[Any, Any]:
        """Returns the arguments to use, as from `_plain`."""
        checked = [*map(self._check, self._positional, args), *args[len(self._positional) :]]
        return checked, {name: self._check(name, value) for name, value in kwargs.items()}

    def _check(self, name: str, value: object) -> object:
        classes = self._classes.get(name)
        if classes is None:
            raise invalid(f"`{name}` is not one of the parameters {', '.join(self._classes)}")
        if not isinstance(value, classes) or (type(value) is bool and bool not in classes):
            expected = " or ".join(it.__name__ for it in classes if it is not Omitted)
            raise invalid(f"`{name}` must be {expected}, not {type(value).__name__}")
        value = _plain(value)
        if name in _RULES and value is not None and value is not ...:
            test, expected = _RULES[name]
            if not test(value):
                raise invalid(f"`{name}` must be {expected}, not {value!r:.80}")
        return value


def _plain(value: object) -> object:
    """Returns a `str` for its subclasses, since an enum formats as its name. Copies mutable bytes."""
    if isinstance(value, str):
        return str.__str__(value)
    return bytes(value) if isinstance(value, (bytearray, memoryview)) else value


def _classes_of(hint: Any) -> tuple[type, ...]:
    origin = get_origin(hint)
    if origin in (Union, UnionType):
        return tuple(it for member in get_args(hint) for it in _classes_of(member))
    if origin is Literal:
        return (str,)
    return (int, float) if hint is float else (origin or hint,)


def invalid(why: str) -> QuorateError:
    return not_applied(InvalidArgument, why)


def is_header(text: str) -> bool:
    return _HEADER.fullmatch(text) is not None


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        try:
            return data.encode("utf-8", "surrogateescape")
        except UnicodeError as error:
            raise invalid(str(error)) from None
    if not isinstance(data, (bytes, bytearray, memoryview)):
        raise invalid(f"a value must be str or bytes, not {type(data).__name__}")
    return bytes(data)


def to_body(value: Data) -> bytes:
    body = to_bytes(value)
    if len(body) > _BODY_BYTES_MAX:
        raise invalid(f"a value must be at most {_BODY_BYTES_MAX} bytes")
    return body


def millis(seconds: Ttl) -> int:
    """Converts to milliseconds. Rounds up, because a node takes zero for "never"."""
    return 0 if seconds == "never" else math.ceil(seconds * 1000)


def duration(seconds: Ttl) -> str:
    return seconds if seconds == "never" else f"{millis(seconds)}ms"
