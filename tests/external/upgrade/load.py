"""Clients of the old release, which check every response against what they have written."""

import json
import threading
from collections import Counter

from quorate_client import QuorateError

MODES = ["siblings", "lww", "strong", "counter", "document"]
KEYS = 7
JS = """
import { Client } from "quorate-client";
const [token, ...addresses] = process.argv.slice(1);
const db = new Client(addresses, { token });
await db.patch("document", "js", { last: process.pid });
await db.putMany("lww", [["js", `${process.pid}`]]);
const [got] = await db.getMany("lww", ["js"]);
if (`${got.values}` !== `${process.pid}`) throw new Error(`read ${got.values}`);
await db.withLock("strong", "js-lock", () => db.increment("strong", "js"));
console.log(await db.find("orders", "by-n", { eq: "0" }).toArray().then((items) => items.length));
"""


class Load:
    """Runs each kind of client in a thread. A client stops at its first failed request or wrong result."""

    def __init__(self, db, cli, javascript):
        self.db, self.cli, self.javascript = db, cli, javascript
        self.rounds, self.failures, self.stopping = Counter(), [], threading.Event()
        self.copy, self.cursor = {}, None
        for mode in MODES:
            db.put_bucket(mode, mode=mode)
        db.put_bucket("orders", sorted=True, feed=3600)
        cli("index", "create", "orders", "by-n", "/n")
        cli("index", "wait", "orders", "by-n")
        paces = {name: 0.3 for name in [*MODES, "orders", "feed"]} | {"expiry": 1, "rust": 2, "js": 8}
        self.threads = [threading.Thread(target=self.repeat, args=pace, daemon=True) for pace in paces.items()]
        for thread in self.threads:
            thread.start()

    def repeat(self, name, pause):
        while not self.stopping.wait(pause):
            try:
                getattr(self, name)(self.rounds[name])
            except Exception as error:
                kind = "failed request" if isinstance(error, QuorateError) else "wrong result"
                self.failures.append(f"{name}, round {self.rounds[name]}: {kind}: {error!r}")
                return
            self.rounds[name] += 1

    def replace(self, bucket, n):
        got = self.db.get(bucket, f"k{n % KEYS}")
        assert got.values == ([b"%d" % (n - KEYS)] if n >= KEYS else []), got
        self.db.put(bucket, f"k{n % KEYS}", b"%d" % n, context=got.context)

    def siblings(self, n):
        self.replace("siblings", n)

    def lww(self, n):
        self.replace("lww", n)

    def strong(self, n):
        self.replace("strong", n)

    def counter(self, n):
        self.db.increment("counter", "k")
        assert (count := self.db.counter("counter", "k")) == n + 1, count

    def document(self, n):
        self.db.patch("document", "k", {f"f{n}": n, f"f{n - KEYS}": None})
        self.db.renew("document", "k", 3600)
        got = self.db.get("document", "k")
        assert got.document == {f"f{m}": m for m in range(max(0, n - KEYS + 1), n + 1)}, got

    def orders(self, n):
        self.db.put("orders", "k", json.dumps({"n": str(n)}), sort=f"{n:06}")
        assert len(found := list(self.db.find("orders", "by-n", str(n)))) == 1, found

    def feed(self, _):
        resume = {"cursor": self.cursor} if self.cursor else {}
        for page in self.db.feed("orders", until_current=True, **resume):
            self.copy.update((change.sort, change.values) for change in page.changes)
            self.cursor = page.cursor

    def expiry(self, n):
        """Rounds are at least a second apart, so a TTL of 12 seconds is over after 16 of them."""
        bucket = ["siblings", "lww", "strong", "document"][n % 4]
        self.db.put(bucket, f"expires{n}", '{"a":1}', ttl=12)
        self.db.put(bucket, f"renewed{n}", '{"a":1}', ttl=12)
        if bucket == "lww":  # which has no renewals
            self.db.put(bucket, f"renewed{n}", '{"a":1}', ttl=3600)
        else:
            self.db.renew(bucket, f"renewed{n}", 3600)
        if n >= 16:
            assert not self.db.get(bucket, f"expires{n - 16}"), "a value has not expired"
            assert self.db.get(bucket, f"renewed{n - 16}"), "a renewal is lost"

    def rust(self, n):
        """The CLI is built on the Rust library."""
        assert int(total := self.cli("increment", "strong", "cli")["value"]) == n + 1, total
        self.cli("patch", "document", "cli", json.dumps({"n": n}))
        got = self.cli("get", "document", "cli")
        assert json.loads(got["siblings"][0]["value"]) == {"n": n}, got

    def js(self, n):
        assert self.javascript(JS).strip() == "1"
        assert self.db.get("strong", "js").value == b"%d" % (n + 1)

    def advance(self):
        """Waits until every client has run a whole round."""
        before = self.rounds.copy()
        while len(self.rounds) < len(self.threads) or any(self.rounds[name] < before[name] + 2 for name in before):
            assert not self.failures, self.failures
            self.stopping.wait(0.2)

    def finish(self):
        self.advance()
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        assert not self.failures, self.failures
        self.cli("cluster", "wait-converged")
        self.feed(0)
        stored = {item.sort: item.values for item in self.db.items("orders", "k")}
        assert len(stored) == self.rounds["orders"] and self.copy == stored, "the feed has missed changes"
        print("no request failed; verified rounds:", dict(self.rounds))
