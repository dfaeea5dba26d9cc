"""Name servers that are slow or down."""

import asyncio
import socket
from threading import Event
from typing import Any

import pytest

from harness import WAIT_MAX, DevCluster
from quorate_client import AsyncClient, Client, Unavailable


def fail(*_: Any, **__: Any) -> None:
    raise socket.gaierror("Temporary failure")


def test_cached_host_name_survives_dns_failure(
    dev: DevCluster, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = dev.nodes[0].replace("127.0.0.1", "localhost")
    released = Event()

    async def put() -> None:
        async with AsyncClient(node, token=dev.token, timeout=WAIT_MAX, discover=False) as db:
            await db.put("latest", key, "v")

    def hang(*_: Any, **__: Any) -> None:
        released.wait()
        fail()

    for look_up in socket.getaddrinfo, fail, hang:
        monkeypatch.setattr(socket, "getaddrinfo", look_up)
        asyncio.run(put())
        with dev.client(node) as db:
            db.put("latest", key, "v")
    released.set()


def test_unresolvable_host_error_mentions_dns(dev: DevCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises(Unavailable, match="DNS cannot resolve"):
        Client("https://db.invalid", token=dev.token, timeout=1).get("default", "k")
