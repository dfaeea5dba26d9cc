"""The result types of operations, and their parsing from a node's JSON."""

from base64 import b64decode
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from weakref import WeakValueDictionary

from ._errors import Conflict, InvalidArgument
from ._json import decode

Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Sibling:
    """One value of a key."""

    value: bytes
    content_type: str | None
    written_at: datetime
    expires_at: datetime | None
    is_document: bool = False
    """True in mode `document`, where the value is merged from many writes."""


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Got:
    """The state of a key or item. If it is missing or deleted, the result has no values and is falsy.

    In `key` and `sort`, non-UTF-8 bytes are escaped as by `os.fsdecode`. All calls accept this form.
    """

    key: str
    sort: str
    siblings: list[Sibling]
    context: str | None
    """A write with this context replaces exactly these values."""
    version: int | None
    """In strong buckets: a number that rises with each change."""
    conflicts: dict[str, list[Any]] = field(default_factory=dict)
    """For a document: each field's concurrent values besides the one shown, as in {"/city": ["Bergen"]}."""
    omitted_conflicts: int = 0
    """How many more fields have conflicts. To see them, resolve those in `conflicts` and read again."""

    def __bool__(self) -> bool:
        return bool(self.siblings)

    @property
    def values(self) -> list[bytes]:
        """All values, oldest first: more than one if there were concurrent writes."""
        return [sibling.value for sibling in self.siblings]

    @property
    def value(self) -> bytes | None:
        """The only value, or None. Raises `Conflict` if there are different ones."""
        if len(self.siblings) > 1 and len(set(self.values)) > 1:
            raise Conflict(f"{self.key!r} has {len(self.siblings)} values; read `values`, or call `update`")
        return self.siblings[0].value if self.siblings else None

    @property
    def document(self) -> Json | None:
        """The value as a new dict, or None. A number that a float would round is a `Decimal`."""
        if self.value is None:
            return None
        with suppress(ValueError, RecursionError):
            if isinstance(document := decode(self.value.decode()), dict):
                _decoded_reads[self.context] = self
                return document
        raise InvalidArgument(f"{self.key!r} does not hold a JSON object; read its `value`")


_decoded_reads: WeakValueDictionary[object, Got] = WeakValueDictionary()


def source_text(context: object) -> str:
    """Returns the text of the `document` that was read with this context, while the caller has that read."""
    got = _decoded_reads.get(context)
    return got.values[0].decode() if got else ""


@dataclass(frozen=True, slots=True)
class Written:
    """A write that has reached its quorum."""

    context: str | None
    """The context for the key's next write. It covers no value that the writer has not seen."""
    version: int | None
    """In strong buckets: the key's version after the write."""
    durable_on: list[str]
    """The nodes that had the write on disk before the response."""
    op_id: str
    values_omitted: bool = False
    """True if the key's other values did not fit into the response."""


@dataclass(frozen=True, slots=True)
class FeedPage:
    """A page of a feed. To keep a copy of the bucket, act on the first four fields, in this order."""

    snapshot_begins: bool
    """If true, discard your saved cursor, and then mark all your rows as old."""
    changes: list[Got]
    """The changes to apply; no values means deleted. A change may be delivered twice."""
    snapshot_ends: bool
    """If true, delete the rows that are still marked as old."""
    cursor: str
    """The position to resume from, on any node. Save it after applying the page."""
    current: bool
    """True if the feed has delivered every write that a majority acknowledged before the request."""
    silent: list[str]
    """The nodes that did not respond."""


def parse_name(json: Json, field: str) -> str:
    encoded = json.get(f"{field}_base64")
    return json.get(field, "") if encoded is None else b64decode(encoded).decode(errors="surrogateescape")


def parse_sibling(json: Json) -> Sibling:
    value = json["value"].encode() if "value" in json else b64decode(json["value_base64"])
    expires_at = datetime.fromisoformat(json["expires_at"]) if "expires_at" in json else None
    written_at = datetime.fromisoformat(json["written_at"])
    # A merged value has an all-zero operation id, and is either a document or a counter's sum.
    is_document = json.get("op_id") == "0" * 32 and value.startswith(b"{")
    return Sibling(value, json.get("content_type"), written_at, expires_at, is_document)


def parse_got(json: Json, key: str = "") -> Got:
    """Parses a read result. The JSON of a collection's items omits the key, so the caller passes it."""
    siblings = [parse_sibling(sibling) for sibling in json["siblings"] if not sibling.get("tombstone")]
    key = parse_name(json, "key") or key
    conflicts = json.get("conflicts", {})
    omitted = sum(sibling.get("omitted_conflicts", 0) for sibling in json["siblings"])
    context = json.get("context") or None
    return Got(key, parse_name(json, "sort"), siblings, context, json.get("version"), conflicts, omitted)


def parse_written(json: Json) -> Written:
    context, omitted = json.get("context") or None, json.get("values_omitted", False)
    return Written(context, json.get("version"), json["durable_on"], json["op_id"], omitted)
