"""Checks every cell of the manual's table of failures against six nodes in three zones."""

import json
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from harness import WAIT_MAX, DevCluster, wait_until
from quorate_client import Client, Unavailable, UnknownOutcome

PAGE = Path(__file__).parents[3] / "node/docs/guarantees.md"
VALUE = '{"field":"x"}'
# The timeout of requests that must fail. It exceeds the second for which a read waits before using fallbacks.
FAILURE_TIMEOUT = 3

# The zones are n1 and n4, n2 and n5, and n3 and n6.
NODES = {1, 2, 3, 4, 5, 6}
# The nodes that are killed or cut off, and the columns that this checks, with the nodes on their side.
FAILURES = [
    ("cut", {1, 2, 3}, {"Every zone split: either side": [{1, 2, 3}, {4, 5, 6}]}),
    ("cut", {3, 6}, {"Zone cut off: majority side": [{1, 2, 4, 5}], "Zone cut off: minority side": [{3, 6}]}),
    ("kill", {1}, {"One node down": [NODES - {1}]}),
    ("kill", {1, 4}, {"One zone down": [NODES - {1, 4}]}),
    ("kill", {1, 2}, {"Two nodes down, in different zones": [NODES - {1, 2}]}),
]

# Reads and writes have separate buckets, because a hint would make a key readable without a replica.
BUCKETS = {
    "reads": "--mode document --feed 1h",
    "puts": "",
    "patches": "--mode document",
    "sets": "--sorted",
    "counters": "--mode counter",
    "deletes": "",
    "removals": "--mode document",
    "strong": "--mode strong",
    "ranges": "--sorted",
}

# Takes a bucket and a key, and returns a true value if the result is complete.
Operation = Callable[[Client, str, str], object]


def feed_has_key(db: Client, bucket: str, key: str) -> bool:
    pages = db.feed(bucket, until_current=True, retry_for=0)
    return key in [change.key for page in pages for change in page.changes]


ROWS: dict[str, list[tuple[str, Operation]]] = {
    "Put, set a field, add to a set, increment": [
        ("puts", lambda db, bucket, key: db.put(bucket, key, VALUE)),
        ("patches", lambda db, bucket, key: db.patch(bucket, key, VALUE)),
        ("sets", lambda db, bucket, key: db.add(bucket, key, "member")),
        ("counters", Client.increment),
    ],
    "Get, delete, remove a field": [
        ("reads", Client.get),
        ("deletes", Client.delete),
        ("removals", lambda db, bucket, key: db.patch(bucket, key, {"field": None})),
    ],
    "Strong read or write": [
        ("strong", Client.get),
        ("strong", lambda db, bucket, key: db.put(bucket, key, VALUE)),
    ],
    "Range query": [("ranges", lambda db, bucket, key: list(db.items(bucket, key)))],
    "Range query with R=1": [("ranges", lambda db, bucket, key: list(db.items(bucket, key, r=1)))],
    "Index query, key listing, complete feed": [
        ("reads", lambda db, bucket, key: key in [it.key for it in db.find(bucket, "i", "x")]),
        ("reads", lambda db, bucket, key: key in dict(db.keys(bucket))),
        ("reads", feed_has_key),
    ],
    "Index query with R=1": [
        ("reads", lambda db, bucket, key: key in [it.key for it in db.find(bucket, "i", "x", r=1)])
    ],
    "Create a bucket": [("reads", lambda db, _bucket, _key: db.put_bucket(uuid.uuid4().hex))],
}

# For each bucket, one key for each set of replicas that the ring has.
Keys = dict[str, dict[frozenset[int], str]]


def documented_table() -> dict[str, dict[str, str]]:
    section = PAGE.read_text().split("\n## What works during a failure\n")[1].split("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    header, *rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in rows}


def is_met(needs: str, side: set[int], replicas: frozenset[int], ring: list[frozenset[int]]) -> bool:
    """Evaluates the column "Needs" for a key with these replicas."""
    fewest = min(len(side & it) for it in ring)
    return {
        "any 2 nodes": len(side) >= 2,
        "1 replica and another node": len(side & replicas) >= 1 and len(side) >= 2,
        "1 replica": len(side & replicas) >= 1,
        "2 replicas": len(side & replicas) >= 2,
        "1 replica of every key": fewest >= 1,
        "2 replicas of every key": fewest >= 2,
        "a majority of members": len(side) > len(NODES) / 2,
    }[needs]


@pytest.fixture(scope="module")
def dev() -> Iterator[DevCluster]:
    with DevCluster(nodes=len(NODES), zones=3) as dev:
        yield dev


@pytest.fixture(scope="module")
def keys(dev: DevCluster) -> Keys:
    for bucket, options in BUCKETS.items():
        dev.run("bucket", "create", bucket, *options.split(), "--timeout", f"{WAIT_MAX}s")
    dev.run("index", "create", "reads", "i", "/field", "--timeout", f"{WAIT_MAX}s")
    dev.run("index", "wait", "reads", "i")
    partitions = json.loads(dev.run("ring", "show", "--output", "json"))["partitions"]
    ring = [frozenset(int(name[1:]) for name in row["replicas"][:3]) for row in partitions]
    assert ring and all({node % 3 for node in replicas} == {0, 1, 2} for replicas in ring)
    keys: Keys = {bucket: {} for bucket in BUCKETS}
    headers = {"Authorization": f"Bearer {dev.token.strip()}"}
    with httpx.Client(headers=headers, timeout=WAIT_MAX, trust_env=False) as http:
        for bucket, by_replicas in keys.items():
            while len(by_replicas) < len(set(ring)):
                key = uuid.uuid4().hex
                explained = http.get(f"{dev.nodes[0]}/v1/explain/{bucket}/{key}?sort=")
                by_replicas[ring[explained.json()["partition"]]] = key
    return keys


def wait_until_reaching_only(dev: DevCluster, side: set[int]) -> None:
    expected = f"reaches {len(side)} of {len(NODES)}"
    with httpx.Client(timeout=WAIT_MAX, trust_env=False) as http:
        wait_until(lambda: all(expected in http.get(f"{dev.nodes[n - 1]}/health/quorum").text for n in side))


def write_to_all_replicas(dev: DevCluster, keys: Keys) -> None:
    with dev.client() as db:
        for bucket in ("reads", "deletes", "removals", "ranges"):
            for key in keys[bucket].values():
                db.put(bucket, key, VALUE, sort="", w=3, sloppy=False)
        for key in keys["strong"].values():
            db.put("strong", key, VALUE)


@contextmanager
def failure(dev: DevCluster, fault: str, nodes: set[int]) -> Iterator[None]:
    names = [f"n{node}" for node in nodes]
    for command in [f"cut {','.join(names)}"] if fault == "cut" else [f"node kill {it}" for it in names]:
        dev.dev(command)
    try:
        yield
    finally:
        for command in ["heal"] if fault == "cut" else [f"node start {it}" for it in names]:
            dev.dev(command)


@dataclass
class Probe:
    """One operation on one key, through one node."""

    cell: str
    operation: Operation
    bucket: str
    key: str
    node: int
    must_succeed: bool

    def mismatch(self, dev: DevCluster) -> str | None:
        timeout = WAIT_MAX if self.must_succeed else FAILURE_TIMEOUT
        with dev.client(dev.nodes[self.node - 1], timeout=timeout) as db:
            try:
                result = self.operation(db, self.bucket, self.key)
                is_expected = self.must_succeed and bool(result)
            except (Unavailable, UnknownOutcome) as error:
                result, is_expected = error, not self.must_succeed
        return None if is_expected else f"{self.cell}: {self.bucket} through n{self.node}: {result!r:.300}"


def probes_of_column(column: str, side: set[int], keys: Keys) -> Iterator[Probe]:
    for row, cells in documented_table().items():
        for bucket, operation in ROWS[row]:
            ring = list(keys[bucket])
            expected = {key: is_met(cells["Needs"], side, it, ring) for it, key in keys[bucket].items()}
            outcomes = {"yes": {True}, "some": {True, False}, "no": {False}}[cells[column]]
            assert set(expected.values()) == outcomes, f"{row} / {column} contradicts the column Needs"
            for number, (key, must_succeed) in enumerate(expected.items()):
                node = sorted(side)[number % len(side)]
                yield Probe(f"{row} / {column}", operation, bucket, key, node, must_succeed)
                if row == "Create a bucket":
                    break  # It has no key, and concurrent configuration changes would compete.


def test_failure_table_has_exactly_the_tested_rows_and_columns() -> None:
    columns = {"Needs"}.union(*(columns for _, _, columns in FAILURES))
    assert {row: set(cells) for row, cells in documented_table().items()} == dict.fromkeys(ROWS, columns)


@pytest.mark.parametrize(("fault", "nodes", "columns"), FAILURES, ids=[min(it[2]) for it in FAILURES])
def test_failure_table_matches_cluster(
    dev: DevCluster, keys: Keys, fault: str, nodes: set[int], columns: dict[str, list[set[int]]]
) -> None:
    sides = [(column, side) for column, sides in columns.items() for side in sides]
    probes = [probe for column, side in sides for probe in probes_of_column(column, side, keys)]
    wait_until_reaching_only(dev, NODES)
    write_to_all_replicas(dev, keys)
    with failure(dev, fault, nodes), ThreadPoolExecutor(64) as pool:
        for _, side in sides:
            wait_until_reaching_only(dev, side)
        mismatches = [it for it in pool.map(lambda probe: probe.mismatch(dev), probes) if it]
    assert not mismatches, "\n".join(mismatches)
