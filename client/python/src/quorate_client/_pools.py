"""Keeps the connections of each process and each event loop apart.

A forked process inherits its parent's sockets. If both used them, each could read the other's answers.
A connection of asyncio works only in the event loop that has opened it.
"""

import os
from asyncio import AbstractEventLoop
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class Pools(Generic[T]):
    """Connection pools by owner. It has no mutex, because a fork could inherit one that is locked."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._pools: dict[tuple[int, AbstractEventLoop | None], T] = {}

    def own(self, loop: AbstractEventLoop | None = None) -> T:
        """Returns the pool of this process, and of this event loop if there is one."""
        # Not `os.register_at_fork`: a server that forks in C, such as uWSGI, need not call its hooks.
        owner = (os.getpid(), loop)
        if owner not in self._pools:
            self._drop_unusable()
            self._pools.setdefault(owner, self._create())
        return self._pools[owner]

    def _drop_unusable(self) -> None:
        # The garbage collector frees their sockets. Closing a pool could end the parent's TLS sessions.
        for pid, loop in self._pools.copy():
            if pid != os.getpid() or (loop and loop.is_closed()):
                self._pools.pop((pid, loop), None)
