"""JSON with lossless numbers."""

import json
import math
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal, InvalidOperation

from ._arguments import invalid

# Stops the recursion on a circular value. Far above the nesting depth that a node accepts.
_DEPTH_MAX = 100
_COLON = re.compile(r"\s*:\s*")


def _parse_float(text: str) -> object:
    try:
        exact = Decimal(text)
    except InvalidOperation:
        return _HugeNumber(text)
    return float(text) if Decimal(repr(float(text))) == exact else exact


def _parse_int(text: str) -> int | Decimal:
    try:
        return int(text)
    except ValueError:
        return Decimal(text)  # Python limits the digits that `int` converts.


class _VerbatimNumber:
    """A number that `encode` writes as it was read. Arithmetic gives a plain number."""

    text = ""


class _HugeNumber(_VerbatimNumber):
    """A number whose exponent is out of range even for a `Decimal`. Arithmetic raises `TypeError`."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text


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


_DECODER = json.JSONDecoder(parse_float=_parse_float, parse_int=_parse_int)
decode = _DECODER.decode
# Preserves the text of numbers. Used only for edits, because some serializers reject numeric subclasses.
decode_verbatim = json.JSONDecoder(parse_float=_parse_verbatim, parse_int=_parse_verbatim).decode


def encode(document: Mapping[str, object], stored: str = "") -> bytes:
    """Unlike `json.dumps`, this supports `Decimal`, and rejects NaN and non-string field names.

    Fields that are as in the JSON text `stored` keep their text, by which a node tells what has changed.
    """
    # Lone surrogates become JSON escapes.
    return _encode(document, "", stored.strip()).encode(errors="backslashreplace")


def _encode(value: object, pointer: str, stored: str = "") -> str:
    if pointer.count("/") > _DEPTH_MAX:
        raise invalid(f"the value at {pointer:.80} is nested too deeply, or contains itself")
    if isinstance(value, Mapping):
        old = dict(_field_texts(stored)) if stored.startswith("{") else {}
        texts = [_encode(it, _child_pointer(pointer, name), old.get(name, "")) for name, it in value.items()]
        return (
            "{" + ",".join(f"{_encode(name, '')}:{it}" for name, it in zip(value, texts, strict=True)) + "}"
        )
    if stored:
        text = _encode(value, pointer)
        as_read = (_encode(read(stored), pointer) for read in (decode, decode_verbatim))
        return stored if text == stored or text in as_read else text
    if isinstance(value, _VerbatimNumber) and value.text:
        return value.text
    if value is None or isinstance(value, str | bool) or (isinstance(value, float) and math.isfinite(value)):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, int | Decimal) and Decimal(value).is_finite():
        return str(Decimal(value))
    if isinstance(value, list | tuple):
        return "[" + ",".join(_encode(it, f"{pointer}/{at}") for at, it in enumerate(value)) + "]"
    what = value if isinstance(value, float | Decimal) else type(value).__name__
    raise invalid(f"JSON cannot hold the {what} at {pointer}")


def _field_texts(text: str) -> Iterator[tuple[str, str]]:
    """Yields the name and the text of each field of a valid JSON object."""
    end = 0
    while (start := text.find('"', end)) >= 0:
        name, end = _DECODER.raw_decode(text, start)
        start = _COLON.match(text, end).end()  # type: ignore[union-attr]
        _, end = _DECODER.raw_decode(text, start)
        yield name, text[start:end]


def objects_in(value: object) -> list[object]:
    """Returns the objects in a JSON value at all levels, including the value itself."""
    if isinstance(value, Mapping):
        return [value, *objects_in(list(value.values()))]
    return [found for it in value for found in objects_in(it)] if isinstance(value, list | tuple) else []


def _child_pointer(pointer: str, name: object) -> str:
    if not isinstance(name, str):
        raise invalid(f"the name at {pointer}/{name!r:.80} must be str")
    return f"{pointer}/{name.replace('~', '~0').replace('/', '~1')}"
