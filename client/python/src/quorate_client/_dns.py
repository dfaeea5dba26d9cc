"""Resolves host names, and caches their addresses as a fallback when DNS is slow or down."""

import ipaddress
import os
import socket
import threading
import time
from contextlib import suppress
from typing import Any

from ._steps import Pause, Resolve, Steps, Timer

SocketAddresses = list[tuple[int, Any]]

# How long to wait for a lookup before falling back to the cached addresses.
_LOOKUP_WAIT_SECONDS = 0.05
_POLL_INTERVAL = 0.001
_NAMES_MAX = 4096

_cache: dict[tuple[str, int], SocketAddresses] = {}
# The running lookups, by process: threads do not survive a fork.
_refreshing: dict[tuple[int, str, int], threading.Thread] = {}


def look_up(host: str, port: int) -> SocketAddresses | OSError:
    """Resolves a name, blocking. Caches the addresses even if the caller has stopped waiting."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    if len(_cache) > _NAMES_MAX:
        _cache.clear()
    targets: SocketAddresses = [(family, target) for family, *_, target in found]
    _cache[host, port] = targets
    return targets


def resolve(host: str, port: int, timer: Timer, seconds: float) -> Steps[SocketAddresses]:
    """Returns a new list of address families and socket addresses. Raises `OSError`."""
    with suppress(ValueError):
        family = socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6
        return [(family, (host, port))]
    cached = _cache.get((host, port))
    if cached or not timer.may_block:
        until = time.monotonic() + (min(_LOOKUP_WAIT_SECONDS, seconds) if cached else seconds)
        lookup = _refresh(host, port)
        if not lookup and not cached:
            lookup = _refreshing.get((os.getpid(), host, port))
        # Poll, because a `Signal` cannot wake an event loop from another thread.
        while lookup and lookup.is_alive() and time.monotonic() < until:
            yield from timer.wait(Pause(_POLL_INTERVAL))
        if targets := _cache.get((host, port), cached):
            return list(targets)
        raise OSError(f"DNS cannot resolve {host}")
    found = yield from timer.wait(Resolve(seconds, host, port))
    if isinstance(found, OSError):
        raise OSError(f"DNS cannot resolve {host} ({str(found) or 'timed out'})") from found
    return list(found)


def _refresh(host: str, port: int) -> threading.Thread | None:
    """Starts a lookup in the background, unless one is running."""

    def run() -> None:
        look_up(host, port)
        _refreshing.pop(key, None)

    key = os.getpid(), host, port
    if (running := _refreshing.get(key)) and running.is_alive():
        return None
    thread = _refreshing[key] = threading.Thread(target=run, name="quorate-dns", daemon=True)
    with suppress(RuntimeError):  # An interpreter that is exiting starts no threads.
        thread.start()
    return thread
