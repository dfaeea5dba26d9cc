"""What operations return, and how it is read from a node's JSON."""

from base64 import b64decode
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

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


@dataclass(frozen=True, slots=True)
class Got:
    """The state of a key, or of an item. If that is missing or deleted, it has no values, and is false.

    In `key` and `sort`, bytes that are not UTF-8 are escaped as by `os.fsdecode`. Calls take them back so.
    """

    key: str
    sort: str
    siblings: list[Sibling]
    context: str | None
    """A write with this context replaces exactly these values."""
    version: int | None
    """In strong buckets: a number that rises with each change."""
    conflicts: dict[str, list[Any]] = field(default_factory=dict)
    """Of a document: concurrent values that it does not show, by their field, as in {"/city": ["Bergen"]}."""
    omitted_conflicts: int = 0
    """How many more fields have conflicts. To see them, resolve those in `conflicts` and read again."""

    def __bool__(self) -> bool:
        return bool(self.siblings)

    @property
    def values(self) -> list[bytes]:
        """All values: more than one if there were concurrent writes."""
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
                return document
        raise InvalidArgument(f"{self.key!r} does not hold a JSON object; read its `value`")


@dataclass(frozen=True, slots=True)
class Written:
    """A write that has reached its quorum."""

    context: str | None
    """For the next write of the key. None for a document, or beside values of other writers: read first."""
    version: int | None
    """In strong buckets: the key's version after the write."""
    durable_on: list[str]
    """The nodes that had the write on disk before the answer."""
    op_id: str
    values_omitted: bool = False
    """True if the response had no room for the key's other values. `context` is then None."""


@dataclass(frozen=True, slots=True)
class FeedPage:
    """A page of a feed. To keep a copy of the bucket, act on the first four fields, in this order."""

    snapshot_begins: bool
    """If true, discard your saved cursor, and then mark all your rows as old."""
    changes: list[Got]
    """Apply them. One without values is a delete. A state may come twice."""
    snapshot_ends: bool
    """If true, delete the rows that are still old."""
    cursor: str
    """Save it. The feed goes on from there, through any node."""
    current: bool
    """True if no write is missing that a majority had acknowledged before the request."""
    silent: list[str]
    """The nodes that did not answer."""


def name_of(json: Json, field: str) -> str:
    encoded = json.get(f"{field}_base64")
    return json.get(field, "") if encoded is None else b64decode(encoded).decode(errors="surrogateescape")


def sibling_of(json: Json) -> Sibling:
    value = json["value"].encode() if "value" in json else b64decode(json["value_base64"])
    expires_at = datetime.fromisoformat(json["expires_at"]) if "expires_at" in json else None
    written_at = datetime.fromisoformat(json["written_at"])
    is_document = json.get("op_id") == "0" * 32  # No single write has made it.
    return Sibling(value, json.get("content_type"), written_at, expires_at, is_document)


def got_of(json: Json, key: str = "") -> Got:
    """Items of a collection come without their key, so the caller gives it."""
    siblings = [sibling_of(sibling) for sibling in json["siblings"] if not sibling.get("tombstone")]
    key = name_of(json, "key") or key
    conflicts = json.get("conflicts", {})
    omitted = sum(sibling.get("omitted_conflicts", 0) for sibling in json["siblings"])
    context = json.get("context") or None
    return Got(key, name_of(json, "sort"), siblings, context, json.get("version"), conflicts, omitted)


def written_of(json: Json) -> Written:
    op_id, version = json["op_id"], json.get("version")
    # The answer's context covers all values of the key. A write with it would replace values never read.
    has_others = version is None and any(
        sibling["op_id"] != op_id and not sibling.get("tombstone") for sibling in json["siblings"]
    )
    omitted = json.get("values_omitted", False)
    context = None if has_others or omitted else json["context"]
    return Written(context, version, json["durable_on"], op_id, omitted)
