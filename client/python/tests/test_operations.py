"""Each operation, on a healthy cluster."""

import asyncio
import json
import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

from harness import WAIT_MAX, DevCluster, wait_until
from quorate_client import (
    AsyncClient,
    BatchError,
    Client,
    Conflict,
    Entry,
    FeedPage,
    Got,
    InvalidArgument,
    LockLost,
    NotFound,
    Written,
)


def test_library_readme_example_runs(
    dev: DevCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    readme = (Path(__file__).parents[1] / "README.md").read_text()
    code = readme.split("```python")[1].split("```")[0]
    code = re.sub(r"http://127.0.0.1:840(\d)", lambda port: dev.nodes[int(port[1])], code)
    (tmp_path / "quorate-dev").symlink_to(dev.directory)
    monkeypatch.chdir(tmp_path)
    exec(code + "assert got.values == [b'eggs,milk'] and newest == of_tea != []", {})


def test_siblings_remain_until_covered_by_write_context(db: Client, key: str) -> None:
    assert db.get("default", key).values == []
    first = db.put("default", key, "a")
    assert uuid.UUID(first.op_id).version == 8
    db.put("default", key, "b")
    db.put("default", key, "c", context=first.context)
    got = db.get("default", key)
    assert sorted(got.values) == [b"b", b"c"]
    with pytest.raises(Conflict):
        _ = got.value
    db.update("default", key, lambda values: b",".join(sorted(values)))
    assert db.get("default", key).value == b"b,c"


@pytest.mark.parametrize("name", [b".", b"..", b"a/../b", b"a b+c?d#e%2F&f=", b"\xff\x00", "é".encode()])
def test_binary_keys_and_values_round_trip(db: Client, name: bytes) -> None:
    db.put("sorted", name, name, sort=name)
    [item] = db.items("sorted", name, prefix=name)
    assert item.value == name
    assert db.get("sorted", item.key, sort=item.sort) == item
    assert (item.key, item.sort) in db.keys("sorted", prefix=name)


@pytest.mark.parametrize("bucket", ["default", "latest", "strong", "counters"])
def test_delete_works_without_context(db: Client, bucket: str, key: str) -> None:
    db.delete(bucket, key)
    if bucket == "counters":
        db.increment(bucket, key)
    else:
        db.put(bucket, key, "1")
    assert db.counter(bucket, key) == 1
    db.delete(bucket, key)
    assert db.get(bucket, key).values == []


@pytest.mark.parametrize("bucket", ["default", "strong"])
def test_conditional_write_conflicts_after_key_changes(db: Client, bucket: str, key: str) -> None:
    missing = db.get(bucket, key)
    db.put(bucket, key, "first", if_absent=True)
    with pytest.raises(Conflict) as rejected:
        db.put(bucket, key, "second", if_match=missing)
    assert not rejected.value.maybe_applied
    db.delete(bucket, key, if_match=db.get(bucket, key))
    db.update(bucket, key, lambda values: f"{len(values)} before")
    assert db.get(bucket, key).value == b"0 before"


def test_update_merges_again_after_concurrent_write(db: Client, key: str) -> None:
    def merge(values: list[bytes]) -> bytes:
        if not values:
            db.put("strong", key, "a")
            db.append("strong", key, "b")
        return b"".join(values) + b"c"

    db.update("strong", key, merge)
    assert db.get("strong", key).value == b"abc"


def test_set_members_are_listed_by_range_across_pages(
    db: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate_client._ranges.PAGE_MAX", 2)
    for member in "abcdefa":
        db.add("sorted", key, member)
    db.remove("sorted", key, "c")
    assert [item.sort for item in db.items("sorted", key)] == list("abdef")
    assert [item.sort for item in db.items("sorted", key, reverse=True, limit=3)] == list("fed")
    assert [item.sort for item in db.items("sorted", key, start="b", stop="e")] == list("bd")


def test_buckets_and_indexes_can_be_created_queried_and_dropped(db: Client) -> None:
    assert db.put_bucket("people", mode="lww")["mode"] == "lww"
    db.put_bucket("people", ttl=3600)
    assert db.get_bucket("people")["ttl_ms"] == 3_600_000
    assert db.get_bucket("people") in db.buckets()
    db.put_index("people", "by-age", "/age", number=True)
    for name, age in [("anna", 9), ("ben", 10), ("cleo", 70)]:
        db.put("people", name, json.dumps({"age": age}))
    assert [hit.key for hit in db.find("people", "by-age", 10)] == ["ben"]
    assert [hit.key for hit in db.find("people", "by-age", start=0, stop=18)] == ["anna", "ben"]
    assert [hit.key for hit in db.find("people", "by-age", start="")] == ["anna", "ben", "cleo"]
    db.put("people", "dora", json.dumps({"age": "10"}))
    assert [hit.key for hit in db.find("people", "by-age", skipped=True)] == ["dora"]
    db.drop_index("people", "by-age")
    with pytest.raises(NotFound, match="by-age"):
        list(db.find("people", "by-age", 10))
    db.drop_bucket("people")
    with pytest.raises(NotFound, match="people"):
        db.get("people", "anna")


@pytest.mark.parametrize("bucket", ["default", "strong"])
def test_renew_keeps_value_and_content_type(db: Client, bucket: str, key: str) -> None:
    with pytest.raises(NotFound):
        db.renew(bucket, key, 7200)
    db.put(bucket, key, "<p>", ttl=3600, content_type="text/html")
    [before] = db.get(bucket, key).siblings
    db.renew(bucket, key, 7200)
    [after] = db.get(bucket, key).siblings
    assert (after.value, after.content_type) == (b"<p>", "text/html")
    assert before.expires_at and after.expires_at and after.expires_at > before.expires_at


def test_wait_returns_change_or_none_on_timeout(db: Client, key: str) -> None:
    assert db.wait("default", key, seconds=0.05) is None
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(db.wait, "default", key, seconds=WAIT_MAX)
        db.put("default", key, "here", w=3)
        got = waiter.result()
    assert got and got.values == [b"here"]
    assert db.wait("default", key, unless=got, seconds=0.05) is None
    db.delete("default", key)
    gone = db.wait("default", key, unless=got)
    assert gone is not None and not gone


def test_feed_consumer_stays_consistent_through_resync(db: Client) -> None:
    rows: dict[str, bytes | None] = {}
    old: set[str] = set()

    def follow(cursor: str | None) -> list[FeedPage]:
        pages = list(db.feed("fed", cursor=cursor, limit=2, until_current=True))
        for page in pages:
            if page.snapshot_begins:
                old.update(rows)
            for change in page.changes:
                rows[change.key] = change.value
                old.discard(change.key)
            while page.snapshot_ends and old:
                rows[old.pop()] = None
        return pages

    db.put_bucket("fed", mode="strong", feed=3600)
    for name in "abcde":
        db.put("fed", name, name)
    cursor = follow(None)[-1].cursor
    db.delete("fed", "a")
    pages = follow(cursor)
    assert not any(page.snapshot_begins for page in pages)
    assert rows == {"a": None, "b": b"b", "c": b"c", "d": b"d", "e": b"e"}

    parts = [db.feed("fed", part=(number, 2), until_current=True) for number in (1, 2)]
    halves = [{it.key for page in part for it in page.changes if it.values} for part in parts]
    assert halves[0] ^ halves[1] == set("bcde")
    live = db.feed("fed", from_now=True)
    assert not next(live).snapshot_begins
    db.put("fed", "f", "f")
    assert any(change.key == "f" for page in live for change in page.changes)

    db.drop_bucket("fed")
    db.put_bucket("fed", mode="strong", feed=3600)
    db.put("fed", "z", "z")
    assert follow(pages[-1].cursor)[0].snapshot_begins
    assert {name for name, value in rows.items() if value} == {"z"}


def test_lock_is_exclusive_and_fencing_tokens_increase(db: Client, key: str) -> None:
    tokens = []

    def hold(_: int) -> None:
        with db.lock("strong", key, lease=WAIT_MAX) as lock:
            tokens.append(lock.token)
            time.sleep(0.02)
            tokens.append(lock.token)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(hold, range(6)))
    assert tokens == sorted(tokens) and len(set(tokens)) == 6


def test_lock_renews_and_detects_loss(db: Client, key: str) -> None:
    with pytest.raises(LockLost), db.lock("strong", key, lease=18, holder="anna") as lock:
        with pytest.raises(Conflict, match="anna"), db.lock("strong", key, wait=0):
            pass
        wait_until(lambda: db.get("strong", key).version != lock.token)
        assert db.get("strong", key).value == b"anna", "the version has changed by a renewal"
        db.put("strong", key, "ben")
        wait_until(lambda: not lock.held)
    assert db.get("strong", key).value == b"ben"
    with pytest.raises(InvalidArgument, match="strong"), db.lock("default", key):
        pass


def test_async_client_supports_failover_waits_and_locks(dev: DevCluster, key: str) -> None:
    async def run() -> None:
        nodes = ["http://127.0.0.1:1", *dev.nodes]
        async with AsyncClient(nodes, token=dev.token, timeout=WAIT_MAX, shuffle=False) as db:
            waiter = asyncio.create_task(db.wait("default", key))
            await asyncio.gather(*(db.add("sorted", key, member) for member in "cab"))
            members = "".join([item.sort async for item in db.items("sorted", key)])
            await db.update("default", key, lambda _: members)
            got = await waiter
            assert got and got.value == b"abc"
            with pytest.raises(NotFound):
                await db.get("nowhere", key)
            async with db.lock("strong", key, lease=18) as lock:
                renewed = await db.wait("strong", key, unless=await db.get("strong", key))
                assert renewed and renewed.values and lock.held
            assert (await db.get("strong", key)).values == []

    asyncio.run(run())


def test_sync_and_async_clients_have_same_methods() -> None:
    differing = set(vars(Client)) ^ set(vars(AsyncClient))
    assert {name for name in differing if not name.startswith("_")} == {"close", "aclose"}


@pytest.mark.parametrize("bucket", ["default", "latest", "counters", "strong"])
def test_delete_of_missing_key_succeeds(db: Client, bucket: str, key: str) -> None:
    db.delete(bucket, key)
    assert db.get(bucket, key).values == []


def test_batches_stay_below_nginx_body_limit(db: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = db._cluster.exchange

    def checked(node: Any, message: Any, deadline: Any) -> Any:
        assert len(message.body) <= 1 << 20
        return exchange(node, message, deadline)

    monkeypatch.setattr(db._cluster, "exchange", checked)
    values = {f"{key}{size}": b"\xff" * size for size in (300_000, 300_001, 300_002, 1_000_000, 0)}
    assert [type(result) for result in db.put_many("default", values)] == [Written] * 5
    assert [isinstance(got, Got) and got.value for got in db.get_many("default", list(values))] == [
        *values.values()
    ]


def test_batch_error_tells_that_other_writes_were_applied(db: Client, key: str) -> None:
    with pytest.raises(BatchError, match="1 of 2 keys failed .writes applied: 1") as failed:
        db.put_many("default", [(key, "v"), Entry(f"{key}2", "v", if_exists=True)])
    assert (failed.value.code, failed.value.maybe_applied) == ("conflict", True)
    assert [type(it) for it in failed.value.results] == [Written, Conflict]


def test_enums_stand_for_their_values(dev: DevCluster, db: Client) -> None:
    texts = {"BUCKET": "enums", "KEY": "k", "INDEX": "by-n", "TYPE": "text/csv", "LOCKS": "strong"}
    db.get("default", "k")
    enum: Any = Enum
    text = enum("Text", texts | {"SITE": db._cluster.site, "NEVER": "never"}, type=str)
    one = enum("Number", "ONE", type=int).ONE
    with Client(dev.nodes, token=dev.token, site=text.SITE, timeout=WAIT_MAX) as named:
        named.put_bucket(text.BUCKET, ttl=text.NEVER)
        named.put_index(text.BUCKET, text.INDEX, "/n", number=True)
        named.put(text.BUCKET, text.KEY, {"n": one}, content_type=text.TYPE, ttl=text.NEVER, w=one + 2)
        named.put_many(text.BUCKET, [Entry("other", "v", content_type=text.TYPE, ttl=text.NEVER)], w=one)
        assert [it.key for it in named.find(text.BUCKET, text.INDEX, one)] == ["k"]
        with named.lock(text.LOCKS, text.KEY, lease=WAIT_MAX):
            assert db.get("strong", "k")
    [hit] = db.find("enums", "by-n", 1)
    assert hit.siblings[0].content_type == "text/csv"


def test_bucket_ttl_of_zero_is_rejected(db: Client) -> None:
    with pytest.raises(InvalidArgument, match="never"):
        db.put_bucket("expiring", ttl=0)
    assert db.put_bucket("expiring", ttl=0.0001)["ttl_ms"] == 1
    assert not db.put_bucket("expiring", ttl="never").get("ttl_ms")
