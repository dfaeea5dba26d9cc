"""The verified load: one writer for each bucket mode, index queries, and a feed consumer.

A writer keeps a constant number of keys in use. After a delete or a write with a TTL, it usually moves on to a new
key, which leaves a tombstone to be collected. It keeps reading the old keys, and sometimes writes one again.
"""

import json
import random
import threading
import time
import traceback
from collections import Counter, defaultdict

from checker import CLOCK_ERROR, Key
from client import Client
from cluster import eventually

KEYS_IN_USE = 200
PAUSE = 0.15
TTLS = [5, 20, 120]
FEED_RETENTION = "10m"
INDEX_TERMS = 50

INDEX_WRONG = "an index query missed a key, or returned a false match"
FEED_WRONG = "the feed reverted a key, or its copy differs from the bucket"


class Writer:
    """Reads a key, checks the result, and writes the key with the context of that read."""

    mode = "siblings"
    operations = ("put", "put with TTL", "delete")
    weights = (6, 1, 2)

    def __init__(self, bucket, load):
        self.bucket, self.cluster, self.findings = bucket, load.cluster, load.findings
        self.rng = random.Random(f"{load.seed} {bucket}")
        self.client = Client(self.cluster, self.rng)
        self.counts, self.keys, self.retired, self.values_written = Counter(), {}, [], 0
        self.in_use = [self.new_key() for _ in range(KEYS_IN_USE)]

    def create_bucket(self):
        self.cluster.create_bucket(self.bucket, "--mode", self.mode)

    def required_operations(self):
        return ["read", *self.operations]

    def new_key(self):
        name = f"k{len(self.keys)}"
        self.keys[name] = Key(self.bucket, self.mode, name, self.findings)
        return self.keys[name]

    def step(self):
        node = self.client.choose_node()
        if self.retired and self.rng.random() < 0.2:
            self.read(node, self.rng.choice(self.retired))
        # The first key is busy enough to forget operation ids.
        slot = 0 if self.rng.random() < 0.3 else self.rng.randrange(KEYS_IN_USE)
        key = self.in_use[slot]
        if not self.may_write(key) or not (read := self.read(node, key)):
            return
        if self.rng.random() < 0.5:
            node = self.client.choose_node()  # which may be paused, or on the other side of a partition
        operation = self.choose_operation(key)
        is_acknowledged = self.write(node, key, operation, *read)
        if is_acknowledged and operation in ("delete", "put with TTL") and self.should_retire(key, slot):
            self.retired.append(key)
            is_reused = self.rng.random() < 0.1
            self.in_use[slot] = self.retired.pop(self.rng.randrange(len(self.retired))) if is_reused else self.new_key()

    def read(self, node, key):
        """Returns the writes that the read has seen, its context, and whether it was strict; None if it failed."""
        began, converged_at, path = time.time(), self.cluster.converged_at, f"/kv/{self.bucket}/{key.name}"
        response = self.client.get(node, path, **({} if self.mode == "strong" else {"pr": 2}))
        self.counts["read", "ok" if response else "failed"] += 1
        if is_strict := response is not None:
            key.check(self.values_of(response["siblings"]), began, time.time(), converged_at)
        elif self.mode != "strong" and node not in self.client.unresponsive():
            response = self.client.get(node, path)
            self.counts["sloppy read", "ok" if response else "failed"] += 1
        return response and (key.check_origin(self.values_of(response["siblings"])), response.get("context"), is_strict)

    def write(self, node, key, operation, seen, context, was_read_strict):
        """Returns whether the write was acknowledged."""
        self.values_written += 1
        value, replaces, query, body = self.plan(key, operation, seen)
        is_strict = self.mode == "strong" or (was_read_strict and self.rng.random() < 0.7)
        if is_strict and self.mode != "strong":
            query["pw"] = 2
        if ttl := self.rng.choice(TTLS) if operation == "put with TTL" else None:
            query["ttl"] = f"{ttl}s"
        headers = {} if operation == "increment" else {"X-Quorate-Context": context or ""}
        attempts = self.client.write(node, f"/kv/{self.bucket}/{key.name}", query, headers, body)
        key.record(value, replaces, attempts, is_strict, ttl)
        outcomes = {attempt.outcome for attempt in attempts}
        outcome = "ok" if "ok" in outcomes else "unknown" if "unknown_outcome" in outcomes else "failed"
        self.counts[operation, outcome] += 1
        self.counts[operation, "retried"] += len(attempts) > 1
        return outcome == "ok"

    def may_write(self, key):
        return True

    def should_retire(self, key, slot):
        return slot != 0 and self.rng.random() < 0.8

    def choose_operation(self, key):
        return self.rng.choices(self.operations, self.weights)[0]

    def plan(self, key, operation, seen):
        """Returns the write's value, the writes that it replaces, and the query and body of its request."""
        if operation == "delete":
            return None, seen, {"op": "delete"}, None
        value = self.values_written
        return value, seen, {}, json.dumps({"value": value, "term": value % INDEX_TERMS})

    def values_of(self, siblings):
        return [json.loads(it["value"])["value"] for it in siblings if not it.get("tombstone")]

    def check_all_keys(self):
        """Checks every key that was ever used against an export. Returns the number of live keys."""
        began = time.time()
        stored = dict(self.cluster.export(self.bucket))
        ended = time.time()
        for name in stored.keys() | self.keys.keys():
            key = self.keys.get(name) or Key(self.bucket, self.mode, name, self.findings)
            key.check(self.values_of(stored.get(name, [])), began, ended, self.cluster.converged_at)
        return len(stored)


class StrongWriter(Writer):
    """The context is a condition here, so a delayed write replaces only what it has seen."""

    mode = "strong"


class LwwWriter(Writer):
    """Leaves more time between writes to a key than clocks can differ, so each write replaces all earlier ones."""

    mode = "lww"

    def may_write(self, key):
        return not key.writes or time.time() > key.writes[-1].attempts[0].began + CLOCK_ERROR + 1

    def plan(self, key, operation, seen):
        return super().plan(key, operation, [write for write in key.open if not write.is_gone])


class DocumentWriter(Writer):
    """Each patch adds a field with a new name, and removes all but a few of the others."""

    mode = "document"
    operations = ("patch", "delete")
    weights = (4, 1)

    def plan(self, key, operation, seen):
        if operation == "delete":
            return super().plan(key, operation, seen)
        removed = self.rng.sample(seen, max(len(seen) - self.rng.randrange(5), 0))
        patch = {write.value: None for write in removed} | {self.values_written: True}
        return self.values_written, removed, {"op": "patch"}, json.dumps(patch)

    def values_of(self, siblings):
        return [int(name) for it in siblings if not it.get("tombstone") for name in json.loads(it["value"])]


class CounterWriter(Writer):
    """Adds a different power of four each time, so a sum shows which increments have counted, and how often."""

    mode = "counter"
    operations = ("increment", "delete")
    weights = (5, 1)
    INCREMENTS_MAX = 31

    def __init__(self, bucket, load):
        super().__init__(bucket, load)
        self.increments_sent = Counter()

    def is_full(self, key):
        return self.increments_sent[key] == self.INCREMENTS_MAX

    def should_retire(self, key, slot):
        return self.is_full(key) or super().should_retire(key, slot)

    def choose_operation(self, key):
        return "delete" if self.is_full(key) else super().choose_operation(key)

    def plan(self, key, operation, seen):
        if operation == "delete":
            return super().plan(key, operation, seen)
        digit = self.increments_sent[key]
        self.increments_sent[key] += 1
        return digit, [], {"op": "increment", "by": 4**digit}, None

    def values_of(self, siblings):
        total = sum(int(it["value"]) for it in siblings if not it.get("tombstone"))
        return [digit for digit in range(32) for _ in range(total >> 2 * digit & 3)]


class IndexedWriter(Writer):
    """Writes a bucket with an index and a feed, and queries the index between its writes."""

    operations = ("put", "delete")
    weights = (3, 1)

    def create_bucket(self):
        self.cluster.create_bucket(self.bucket, "--feed", FEED_RETENTION)
        self.cluster.retry("index", "create", self.bucket, "by-term", "/term", "--number")
        self.cluster.retry("index", "wait", self.bucket, "by-term")

    def required_operations(self):
        return [*super().required_operations(), "index query"]

    def step(self):
        super().step()
        if self.rng.random() < 0.15:
            self.query(self.rng.randrange(INDEX_TERMS))

    def query(self, term):
        """Returns False if the query failed."""
        began, converged_at = time.time(), self.cluster.converged_at
        node, found, position = self.client.choose_node(), {}, {}
        while page := self.client.get(node, f"/index/{self.bucket}/by-term", eq=term, **position):
            found |= {item["key"]: self.values_of(item["siblings"]) for item in page["items"]}
            if not page["cursor"]:
                break
            position = {"cursor": page["cursor"]}
        self.counts["index query", "ok" if page else "failed"] += 1
        if not page:
            return False
        for name, values in found.items():
            self.keys[name].check(values, began, time.time(), converged_at)
            if all(value % INDEX_TERMS != term for value in values):
                self.findings.violation(INDEX_WRONG, self.keys[name], f"{values} do not have the term {term}")
        for key in self.keys.values():
            # An index query need not find a key while the outcome of a write to that key is open.
            if key.name not in found and all(write.is_settled for write in key.open):
                values = [write.value for write in key.open if write.value is not None and not write.is_gone]
                if any(value % INDEX_TERMS == term for value in values):
                    self.findings.violation(INDEX_WRONG, key, f"a query for {term} at {began:.3f} missed {values}")
        return True

    def check_all_keys(self):
        live_keys = super().check_all_keys()
        for term in range(INDEX_TERMS):
            eventually("an index query succeeds", lambda: self.query(term))
        return live_keys


class FeedConsumer:
    """Keeps a copy of a writer's bucket, by the rules in node/docs/concepts/feeds.md."""

    def __init__(self, writer, load):
        self.writer, self.bucket, self.findings = writer, writer.bucket, load.findings
        self.client = Client(load.cluster, random.Random(f"{load.seed} feed"))
        self.counts, self.copy, self.position, self.old_keys = Counter(), {}, {}, set()
        # The values that each key has lost. They must not return.
        self.dropped = defaultdict(set)

    def required_operations(self):
        return ["feed page", "feed change"]

    def step(self):
        """Applies one page. Returns True if the copy is then current."""
        outcome, page = self.client.request(self.client.choose_node(), "GET", f"/feed/{self.bucket}", self.position)
        self.counts["feed page", "ok" if outcome == "ok" else "failed"] += 1
        if outcome == "resync":
            self.counts["feed resync", "ok"] += 1
            self.position, self.old_keys = {}, set(self.copy)
        if outcome != "ok":
            return False
        for change in page["changes"]:
            self.apply(change["key"], set(self.writer.values_of(change["siblings"])))
        self.counts["feed change", "ok"] += len(page["changes"])
        if page["snapshot_ends"]:
            for name in list(self.old_keys):
                self.apply(name, set())
        self.position = {"cursor": page["cursor"]}
        return page["current"] and not self.old_keys

    def apply(self, name, values):
        key, now = self.writer.keys[name], time.time()
        for value in values & self.dropped[name]:
            self.findings.violation(FEED_WRONG, key, f"the feed delivered {value} again at {now:.3f}")
        self.dropped[name] |= self.copy.pop(name, set()) - values
        self.old_keys.discard(name)
        if values:
            self.copy[name] = values

    def check_copy(self):
        eventually("the feed is current", self.step)
        stored = {name: set(self.writer.values_of(it)) for name, it in self.writer.cluster.export(self.bucket)}
        for name in stored.keys() | self.copy.keys():
            if stored.get(name) != self.copy.get(name):
                evidence = f"the bucket has {stored.get(name)}, and the copy has {self.copy.get(name)}"
                self.findings.violation(FEED_WRONG, self.writer.keys[name], evidence)


class Load:
    def __init__(self, cluster, findings, seed):
        self.cluster, self.findings, self.seed = cluster, findings, seed
        findings.violations |= {INDEX_WRONG: set(), FEED_WRONG: set()}
        indexed = IndexedWriter("indexed", self)
        kinds = [Writer, LwwWriter, StrongWriter, DocumentWriter, CounterWriter]
        self.writers = [*(kind(kind.mode, self) for kind in kinds), indexed]
        self.feed = FeedConsumer(indexed, self)
        self.clients = [*self.writers, self.feed]
        self.stopping, self.crashes = threading.Event(), []
        pauses = [(writer, PAUSE) for writer in self.writers] + [(self.feed, 1)]
        self.threads = [threading.Thread(target=self.repeat, args=it, daemon=True) for it in pauses]

    def start(self):
        for writer in self.writers:
            writer.create_bucket()
        for thread in self.threads:
            thread.start()

    def repeat(self, client, pause):
        try:
            while not self.stopping.wait(pause):
                if not self.cluster.is_catching_up:
                    client.step()
        except Exception as error:
            traceback.print_exc()
            self.crashes.append(f"the client of {client.bucket} stopped with {error!r}")

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def counts(self):
        """Returns the number of operations by bucket, operation and outcome."""
        return Counter({(it.bucket, *kind): count for it in self.clients for kind, count in dict(it.counts).items()})

    def rarest_operation(self):
        """Returns the least number of successes of any kind of operation, and its name."""
        return min(
            (client.counts[operation, "ok"], f"{operation} in `{client.bucket}`")
            for client in self.clients
            for operation in client.required_operations()
        )

    def deleted_keys(self, earliest, latest):
        """Returns the keys that are empty for certain, and whose last write was a delete in this period."""
        return [
            key
            for writer in self.writers
            for key in writer.retired
            if not key.open and key.writes[-1].value is None and earliest < key.writes[-1].acknowledged_at < latest
        ]

    def count_emptied_keys(self, earliest, latest):
        """Returns the number of keys whose last write was a delete in this period, or a value that expired in it."""
        last_writes = [key.writes[-1] for writer in self.writers for key in list(writer.keys.values()) if key.writes]
        times = (it.attempts[-1].ended + (0 if it.value is None else it.ttl) for it in last_writes)
        return sum(earliest < at < latest for at in times)
