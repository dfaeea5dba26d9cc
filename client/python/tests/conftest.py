"""One cluster of three nodes serves all tests. Each test uses keys of its own, and repairs what it breaks."""

import os
from collections.abc import Iterator

import pytest

from harness import DevCluster
from quorate_client import Client


@pytest.fixture(scope="session")
def dev() -> Iterator[DevCluster]:
    if "QUORATE" not in os.environ:
        pytest.exit("set QUORATE to the path of the program, for example target/ci/quorate")
    with DevCluster(nodes=3) as dev:
        dev.run("bucket", "create", "strong", "--mode", "strong")
        dev.run("bucket", "create", "counters", "--mode", "counter")
        dev.run("bucket", "create", "latest", "--mode", "lww")
        dev.run("bucket", "create", "sorted", "--sorted")
        dev.run("bucket", "create", "documents", "--mode", "document")
        yield dev


@pytest.fixture
def db(dev: DevCluster) -> Iterator[Client]:
    with dev.client() as db:
        yield db


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)
