"""Injects faults and performs an operator's tasks. Each of them must produce evidence that it has taken effect.

Outages (kills, pauses and network partitions) destroy nothing, so they overlap each other and everything else. The
cluster converges between two faults that destroy data, because the guarantees cover one lost copy of a write, and not
two.
"""

import shutil
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from cluster import Failed, eventually, zone_of

FLIPPED_BITS = 3
REBUILDING = "rebuilding: receiving the records of the other replicas"


@dataclass
class Event:
    kind: str
    nodes: list[str]
    began: float
    ended: float | None = None
    evidence: str | None = None


def in_background(function, *arguments):
    """Returns a future. Unlike the threads of an executor, its thread does not delay the exit after a signal."""
    future = Future()

    def call():
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future


def owners(ring):
    return {node for partition in ring["partitions"] for node in partition["replicas"]}


class Faults:
    def __init__(self, cluster, findings, rng, outage_seconds, progress):
        self.cluster, self.findings, self.rng = cluster, findings, rng
        self.outage_seconds, self.progress = outage_seconds, progress
        self.events, self.backups = [], []
        # A restart would hide a slow leak, so one node keeps its process. Its zone has a second node.
        self.survivor = rng.choice(["n1", "n2", "n4", "n5"])
        self.last_joined = None

    @contextmanager
    def event(self, kind, *nodes):
        event = Event(kind, list(nodes), time.time())
        self.events.append(event)
        self.progress(f"{kind} {' '.join(nodes)}")
        yield event
        event.ended = time.time()

    @contextmanager
    def impairing(self, *nodes):
        self.cluster.impaired.update(nodes)
        yield
        self.cluster.impaired.difference_update(nodes)

    def choose(self, will_restart=True, beside=None):
        """Chooses a member that no fault affects at the moment; with `beside`, another one in that node's zone."""
        nodes = [node for node in self.cluster.members if node not in self.cluster.impaired]
        if beside:
            nodes = [node for node in nodes if node != beside and zone_of(node) == zone_of(beside)]
        return self.rng.choice([node for node in nodes if not will_restart or node != self.survivor])

    def outage(self, kind):
        """Returns a context manager. The outage lasts for its block, and for a random time afterwards."""
        if kind == "kill":
            node = self.choose()
            return self.during(kind, [node], ["node", "kill", node], lambda: self.cluster.start(node))
        node = self.choose(will_restart=False)
        if kind == "pause":
            return self.during(kind, [node], ["node", "pause", node], lambda: self.cluster.dev("node", "resume", node))
        return self.partition(kind, [node])

    def partition(self, kind, nodes):
        return self.during(kind, nodes, ["cut", *nodes], lambda: self.cluster.dev("heal"))

    @contextmanager
    def during(self, kind, nodes, command, undo):
        seconds = self.outage_seconds * self.rng.uniform(0.5, 1.5)
        with self.event(kind, *nodes) as event, self.impairing(*nodes):
            self.cluster.dev(*command)
            eventually(f"a member notices the {kind}", lambda: self.cluster.unreachable_nodes() >= set(nodes))
            event.evidence = "reported as unreachable by a member"
            yield
            time.sleep(max(event.began + seconds - time.time(), 0))
            undo()
            eventually(f"the {kind} has ended", lambda: self.cluster.unreachable_nodes().isdisjoint(nodes))

    def overlapping_outages(self, first, second):
        with self.outage(first), self.outage(second):
            pass

    def zone_partition(self):
        """Cuts off a zone with two nodes, which can still acknowledge writes together."""
        zone = self.rng.choice([1, 2])
        with self.partition("zone partition", [node for node in self.cluster.members if zone_of(node) == zone]):
            pass

    def backup(self, outage):
        with self.outage(outage):
            backup = in_background(self.take_backup)
        backup.result()

    def take_backup(self):
        """Takes a full backup the first time, and then incremental ones."""
        path = self.cluster.directory.with_name(f"backup-{len(self.backups)}")
        since = ["--since", self.backups[-1]] if self.backups else []
        with self.event("backup") as event:
            self.cluster.retry("backup", path, *since)  # A repeated command resumes the backup.
            self.cluster.run("backup", "verify", path)
            size = sum(file.stat().st_size for file in path.iterdir())
            event.evidence = f"{'incremental' if since else 'full'}, {size / 1e6:.1f} MB; `backup verify` accepted it"
        self.backups.append(path)

    def flipped_bits(self, outage):
        node = self.choose()
        with self.event("flipped bits", node) as event, self.impairing(node):
            # A restart writes the memtables to an SSTable.
            self.cluster.dev("node", "stop", node)
            self.cluster.start(node)
            findings = eventually(f"{node} responds", lambda: self.cluster.metrics(node))["storage_corruption_findings"]
            with self.outage(outage):
                # Stop the node, because its caches would hide the corruption.
                self.cluster.dev("node", "stop", node)
                table = self.flip_bits(node)
                self.cluster.start(node)
            eventually(f"{node} repairs the corruption", lambda: self.has_repaired_corruption(node, findings))
            event.evidence = f"{FLIPPED_BITS} bits in {table.name}; the node reported the corruption"

    def flip_bits(self, node):
        tables = {path: path.stat().st_size for path in self.cluster.home(node).glob("data/**/engine/*.sst")}
        table = self.rng.choice(sorted(path for path, size in tables.items() if size >= max(tables.values()) / 2))
        contents = bytearray(table.read_bytes())
        # The data blocks come first. A corrupt footer would be a different fault.
        for at in self.rng.sample(range(len(contents) // 2), FLIPPED_BITS):
            contents[at] ^= 1 << self.rng.randrange(8)
        table.write_bytes(contents)
        return table

    def has_repaired_corruption(self, node, findings_before):
        self.cluster.cli("scrub", "--wait")  # which also waits until gaps are refilled
        if self.cluster.metrics(node)["storage_corruption_findings"] > findings_before:
            return True
        # Only a compaction reads a block whose rows have all been overwritten.
        self.cluster.cli("compact")
        return False

    def lost_disk(self, outage):
        node = self.choose()
        rebuilds = self.cluster.log(node).count(REBUILDING)
        with self.event("lost disk", node) as event, self.impairing(node):
            self.cluster.dev("node", "kill", node)
            shutil.rmtree(self.cluster.home(node) / "data")
            with self.outage(outage):
                started = in_background(self.cluster.start, node)
            started.result()
            eventually(f"{node} rebuilds", lambda: self.cluster.log(node).count(REBUILDING) > rebuilds)
            eventually(f"{node} is rebuilt", lambda: self.cluster.metrics(node).get("rebuilding") == 0)
            event.evidence = "the node logged its rebuild, and finished it"

    def join(self, outage):
        node = self.last_joined = self.cluster.add_node()
        with self.event("join", node) as event:
            self.change_ring([["join", node]], {*self.cluster.members, node}, outage)
            event.evidence = "the node owns partitions"

    def leave(self, outage):
        node = self.choose(beside=self.last_joined)
        with self.event("leave", node) as event, self.impairing(node):
            self.change_ring([["leave", node]], set(self.cluster.members) - {node}, outage)
            self.cluster.converge()
            # A node that stops before it has handed off its data blocks garbage collection for days.
            self.cluster.retry("ring", "wait")
            self.cluster.dev("node", "stop", node)
            shutil.rmtree(self.cluster.home(node) / "data")
            event.evidence = "the node owns no partitions, and was stopped"
        # A member that restarts now must not wait for that node before it collects tombstones.
        with self.outage("kill"):
            pass

    def dead_node(self, outage):
        replacement = self.cluster.add_node()
        node = self.choose(beside=replacement)
        with self.event("dead node", node) as event, self.impairing(node):
            self.cluster.dev("node", "kill", node)
            shutil.rmtree(self.cluster.home(node) / "data")
            changes = [["remove", node, "--dead"], ["join", replacement]]
            self.change_ring(changes, {*self.cluster.members, replacement} - {node}, outage)
            event.evidence = f"the node was removed with `--dead`, and {replacement} owns partitions"

    def double_shards(self, outage):
        """Follows node/docs/how-to/shards.md."""
        cluster, shards = self.cluster, 2 * self.cluster.shards
        with self.event("double shards") as event:
            cluster.configure_shards(shards)
            self.rolling_restart()
            self.change_ring([["shards", shards]], set(cluster.members), outage)
            event.evidence = f"all {shards} shards of every node own partitions"

    def rolling_restart(self):
        for node in self.rng.sample(self.cluster.members, len(self.cluster.members)):
            with self.during("restart", [node], ["node", "stop", node], lambda: self.cluster.start(node)):
                pass
            self.cluster.converge()

    def change_ring(self, changes, members, outage):
        """Commits the changes, and interrupts the transfers with an outage."""
        count = self.cluster.shards
        shards = {f"{node}/{shard}".removesuffix("/0") for node in members for shard in range(count)}
        show = ["ring", "show", *(["--shards"] if count > 1 else [])]
        for change in changes:
            self.cluster.retry("ring", "stage", *change)

        def is_committed():
            with suppress(Failed):  # A commit that times out may still take effect.
                self.cluster.cli("ring", "commit", self.cluster.cli("ring", "plan").get("digest"))
            ring = self.cluster.cli(*show)
            return ring["state"] != "stable" or owners(ring) == shards

        def is_complete():
            ring = self.cluster.cli(*show)
            return ring["state"] == "stable" and owners(ring) == shards

        # A commit needs all new members to be up, and every node has some if the shards change.
        if changes[0][0] == "shards":
            eventually("the ring change is committed", is_committed)
        # Every member takes part in the change, so it cannot end before the outage does.
        with self.outage(outage):
            eventually("the ring change is committed", is_committed)
        eventually("the ring change is complete", is_complete)
        self.cluster.members = sorted(members)

    def upgrade(self, binary):
        """Follows node/docs/how-to/upgrade.md."""
        cluster = self.cluster
        self.take_backup()
        with self.event("upgrade") as event:
            before = cluster.retry("cluster", "status")["cluster_version"]
            cluster.binary = binary
            self.rolling_restart()
            for node in cluster.members:
                if not Path(cluster.process(node), "exe").samefile(binary):
                    raise Failed(f"{node} does not run {binary}")
            after = cluster.retry("cluster", "finalize", "--yes")["cluster_version"]
            if after < before or cluster.retry("cluster", "status")["upgrade"] != "finalized":
                raise Failed(f"the cluster version was {before} before the upgrade, and is {after} after it")
            event.evidence = f"all nodes run the new binary; the cluster version was {before}, and is {after}"

    def lose_writes(self):
        """Returns every disk to an earlier state, which no guarantee covers."""
        homes = [self.cluster.home(node) for node in self.cluster.members]

        @contextmanager
        def all_nodes_stopped():
            self.cluster.dev("stop")
            yield
            for started in [in_background(self.cluster.start, node) for node in self.cluster.members]:
                started.result()
            self.cluster.converge()

        with self.event("lost writes", *self.cluster.members) as event:
            with all_nodes_stopped():
                for home in homes:
                    shutil.copytree(home / "data", home / "earlier")
            time.sleep(10)
            with all_nodes_stopped():
                for home in homes:
                    shutil.rmtree(home / "data")
                    (home / "earlier").rename(home / "data")
            event.evidence = "every data directory was replaced by an earlier copy"
