"""One client in several processes, and in several event loops."""

import asyncio
import multiprocessing
from collections.abc import Callable
from contextlib import ExitStack

import pytest

from harness import PATIENCE, Dev
from quorate_client import AsyncClient, Client

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

WORKERS = 4


def in_forks(work: Callable[[int], None]) -> None:
    """Runs `work` in several forked processes at once. Fails if one of them does."""
    forks = multiprocessing.get_context("fork")
    barrier = forks.Barrier(WORKERS)

    def run(number: int) -> None:
        barrier.wait(PATIENCE)
        work(number)

    workers = [forks.Process(target=run, args=[number], daemon=True) for number in range(WORKERS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(PATIENCE)
    assert [worker.exitcode for worker in workers] == [0] * WORKERS


def test_a_forked_process_gets_its_own_answers(db: Client, key: str) -> None:
    def count(worker: int) -> None:
        for total in range(1, 20):
            assert db.increment("strong", f"{key}{worker}", 100**worker) == total * 100**worker
        db.close()

    db.put("default", key, "parent")
    in_forks(count)
    assert db.get("default", key).value == b"parent"


def test_an_async_client_works_after_a_fork_and_in_a_later_loop(dev: Dev, key: str) -> None:
    db = AsyncClient(dev.nodes, token=dev.token, timeout=PATIENCE)

    async def count(worker: int) -> None:
        for total in range(1, 20):
            assert await db.increment("strong", f"{key}{worker}", 100**worker) == total * 100**worker
        await db.aclose()

    with asyncio.Runner() as parent:
        assert parent.run(db.increment("strong", key)) == 1
        in_forks(lambda worker: asyncio.run(count(worker)))
        assert parent.run(db.increment("strong", key)) == 2
    asyncio.run(count(WORKERS))


def test_a_forked_process_does_not_release_the_lock_of_its_parent(db: Client, key: str) -> None:
    with ExitStack() as block:
        lock = block.enter_context(db.lock("strong", key, lease=10 * PATIENCE, holder="parent"))

        def leave(_: int) -> None:
            assert not lock.held
            block.close()

        in_forks(leave)
        assert lock.held
        assert db.get("strong", key).value == b"parent"
