"""JSON with lossless numbers, and the merge patch (RFC 7396) between two documents."""

import json
import math
from collections.abc import Mapping
from decimal import Decimal, InvalidOperation
from typing import Any

from ._arguments import invalid

# Stops the recursion on a circular value. Far above the nesting depth that a node accepts.
_DEPTH_MAX = 100


def _parse_float(text: str) -> float | Decimal:
    try:
        exact = Decimal(text)
    except InvalidOperation:
        return math.nan  # The exponent is out of range even for a Decimal.
    return float(text) if Decimal(repr(float(text))) == exact else exact


def _parse_int(text: str) -> int | Decimal:
    try:
        return int(text)
    except ValueError:
        return Decimal(text)  # Python limits the digits that `int` converts.


class _VerbatimNumber:
    """A number that `encode` writes as it was read. Arithmetic gives a plain number."""

    text = ""


class _Int(_VerbatimNumber, int): ...


class _Float(_VerbatimNumber, float): ...


class _Decimal(_VerbatimNumber, Decimal): ...


def _parse_verbatim(text: str) -> object:
    plain = _parse_int(text) if text.lstrip("-").isdigit() else _parse_float(text)
    if str(plain) == text:
        return plain
    number = {int: _Int, float: _Float, Decimal: _Decimal}[type(plain)](plain)
    number.text = text
    return number


decode = json.JSONDecoder(parse_float=_parse_float, parse_int=_parse_int).decode
# Preserves the text of numbers. Used only for edits, because some serializers reject numeric subclasses.
decode_verbatim = json.JSONDecoder(parse_float=_parse_verbatim, parse_int=_parse_verbatim).decode


def encode(value: object, pointer: str = "") -> str:
    """Unlike `json.dumps`, this supports `Decimal`, and rejects NaN and non-string field names."""
    if pointer.count("/") > _DEPTH_MAX:
        raise invalid(f"the value at {pointer:.80} is nested too deeply, or contains itself")
    if isinstance(value, _VerbatimNumber) and value.text:
        return value.text
    if value is None or isinstance(value, str | bool) or (isinstance(value, float) and math.isfinite(value)):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, int | Decimal) and Decimal(value).is_finite():
        return str(Decimal(value))
    if isinstance(value, list | tuple):
        return "[" + ",".join(encode(it, f"{pointer}/{at}") for at, it in enumerate(value)) + "]"
    if isinstance(value, Mapping):
        fields = [(name, encode(it, _child_pointer(pointer, name))) for name, it in value.items()]
        return "{" + ",".join(f"{encode(name)}:{text}" for name, text in fields) + "}"
    what = value if isinstance(value, float | Decimal) else type(value).__name__
    raise invalid(f"JSON cannot hold the {what} at {pointer}")


def diff(old: Mapping[str, Any], new: Mapping[str, Any], pointer: str = "") -> dict[str, Any]:
    """Returns the patch that names only the fields that differ."""
    patch: dict[str, Any] = {name: None for name in old if name not in new}
    for name, value in new.items():
        child = _child_pointer(pointer, name)
        if isinstance(value, Mapping) and isinstance(old.get(name), Mapping):
            if inner := diff(old[name], value, child):
                patch[name] = inner
        # Compare the encoded text, because `True == 1` in Python.
        elif name not in old or encode(old[name], child) != encode(value, child):
            patch[name] = value
    return patch


def sets_null(patch: object, new: object) -> bool:
    """True if `patch` would remove a field that is None in `new`."""
    if isinstance(patch, Mapping) and isinstance(new, Mapping):
        return any(name in new and sets_null(value, new[name]) for name, value in patch.items())
    return patch is None


def contains(document: object, part: object) -> bool:
    """True if `part` is the document itself, or one of its nested objects."""
    fields = document.values() if isinstance(document, Mapping) else ()
    return document is part or any(contains(it, part) for it in fields)


def _child_pointer(pointer: str, name: object) -> str:
    if not isinstance(name, str):
        raise invalid(f"the name at {pointer}/{name!r:.80} must be str")
    return f"{pointer}/{name.replace('~', '~0').replace('/', '~1')}"
