"""Resolves host names, and remembers their addresses for the times when DNS is slow or down."""

import ipaddress
import os
import socket
import threading
import time
from contextlib import suppress
from typing import Any

from ._steps import Pause, Resolve, Steps, Timer

Targets = list[tuple[int, Any]]

# A lookup may take so many seconds before the remembered addresses are used.
_HEAD_START = 0.05
_POLL_INTERVAL = 0.001
_NAMES_MAX = 4096

_known: dict[tuple[str, int], Targets] = {}
# The running lookups, by process: threads do not survive a fork.
_refreshing: dict[tuple[int, str, int], threading.Thread] = {}


def look_up(host: str, port: int) -> Targets | OSError:
    """Blocks. The addresses are remembered even if the caller has stopped waiting."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    if len(_known) > _NAMES_MAX:
        _known.clear()
    targets: Targets = [(family, target) for family, *_, target in found]
    _known[host, port] = targets
    return targets


def resolve(host: str, port: int, timer: Timer, seconds: float) -> Steps[Targets]:
    """Returns a new list of address families and socket addresses. Raises `OSError`."""
    with suppress(ValueError):
        family = socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6
        return [(family, (host, port))]
    if known := _known.get((host, port)):
        until = time.monotonic() + min(_HEAD_START, seconds)
        lookup = _refresh(host, port)
        # A `Signal` cannot wake an event loop from another thread.
        while lookup and lookup.is_alive() and time.monotonic() < until:
            yield from timer.wait(Pause(_POLL_INTERVAL))
        return list(_known.get((host, port), known))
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
