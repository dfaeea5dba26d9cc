"""The client of Quorate, a leaderless key-value store. Begin with `Client` or `AsyncClient`."""

from ._clients import AsyncClient, Client
from ._errors import (
    BadAnswer,
    BatchError,
    Conflict,
    Denied,
    InvalidArgument,
    LockLost,
    NotFound,
    QuorateError,
    Unavailable,
    UnknownOutcome,
    Untrusted,
)
from ._keys import ReadOptions, WriteOptions
from ._lock import Lock
from ._multi_key import Entry
from ._results import FeedPage, Got, Sibling, Written

__all__ = [
    "AsyncClient",
    "BadAnswer",
    "BatchError",
    "Client",
    "Conflict",
    "Denied",
    "Entry",
    "FeedPage",
    "Got",
    "InvalidArgument",
    "Lock",
    "LockLost",
    "NotFound",
    "QuorateError",
    "ReadOptions",
    "Sibling",
    "Unavailable",
    "UnknownOutcome",
    "Untrusted",
    "WriteOptions",
    "Written",
]
