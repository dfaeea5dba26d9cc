"""Samples each node's use of resources, and judges whether that use levels off."""

import csv
import os
import threading
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from statistics import mean

from cluster import GC_SECONDS, TOMBSTONE_AGE, Failed

MIB = 1 << 20


@dataclass(frozen=True)
class Resource:
    name: str
    unit: str
    # Between two periods, the mean may grow by this share plus this amount.
    growth: float = 0
    slack: float = 0
    # The size of a pool in each shard that grows on demand and never shrinks. The mean may grow up to that size.
    pool_size: int = 0

    @property
    def file_name(self):
        return self.name.lower().replace(" ", "-")


# The number of tombstones follows the rate of deletes, which varies, so it is judged against that rate.
TOMBSTONES = Resource("Tombstones", "")
# Disk space rises and falls between compactions, in a cycle of about 25 minutes. The means of two shorter periods would
# only show its phase, so it is judged by what remains after `quorate compact`.
DISK_SPACE = Resource("Disk space", "MiB", 0.15, 16)
RESOURCES = [
    Resource("Memory", "MiB", 0.10, 8),
    Resource("Open files", "", 0.10, 5),
    Resource("Reader threads", "", pool_size=64 + 8),  # see node/server/src/disk/reader_threads.rs
    Resource("Other threads", "", 0, 2),
    DISK_SPACE,
    Resource("Hints", "", 0, 20),
    TOMBSTONES,
]


def disk_usage(directory):
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def mean_during(points, period):
    start, end = period
    values = [value for at, value in points if start <= at <= end]
    if not values:
        raise Failed("a period has no samples")
    return mean(values)


class Sampler:
    def __init__(self, cluster, load, interval):
        self.cluster, self.load, self.interval = cluster, load, interval
        # For each resource and node, pairs of a time and a value.
        self.series = {resource: defaultdict(list) for resource in RESOURCES}
        self.operations = []
        # Pairs of a time and the number of keys that were emptied too recently for their tombstones to be overdue.
        self.emptied_keys = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.repeat, daemon=True)

    def repeat(self):
        while not self.stopping.wait(self.interval):
            now = time.time()
            self.operations.append((now, self.load.counts()))
            self.emptied_keys.append((now, self.load.count_emptied_keys(now - TOMBSTONE_AGE - GC_SECONDS, now)))
            for node in self.cluster.members:
                with suppress(Failed, OSError, KeyError):  # The node is down, or has just restarted.
                    for resource, value in zip(RESOURCES, self.sample(node)):
                        self.series[resource][node].append((time.time(), value))

    def sample(self, node):
        metrics, status = self.cluster.metrics(node, timeout=1), self.cluster.process_status(node)
        process = self.cluster.process(node)
        threads = [path.read_text().strip().split("/")[0] for path in process.glob("task/*/comm")]
        return [
            int(status["VmRSS"]) / 1024,
            len(os.listdir(process / "fd")),
            threads.count("reader"),
            len(threads) - threads.count("reader"),
            disk_usage(self.cluster.home(node) / "data") / MIB,
            metrics["hints_pending"],
            metrics['tombstones{state="live"}'],
        ]

    def compacted_sizes(self):
        """Compacts all stores, and returns the MiB that each member then uses."""
        self.cluster.retry("compact")
        sizes = defaultdict(list)
        for _ in range(10):  # The old files are deleted in the background, when their last reader ends.
            time.sleep(1)
            for node in self.cluster.members:
                sizes[node].append(disk_usage(self.cluster.home(node) / "data") / MIB)
        return {node: min(values) for node, values in sizes.items()}

    def stop(self):
        self.stopping.set()
        self.thread.join()

    def save(self, path, began):
        with path.open("w") as file:
            rows = csv.writer(file)
            rows.writerow(["resource", "node", "seconds", "value"])
            for resource, nodes in self.series.items():
                for node, points in nodes.items():
                    rows.writerows([resource.name, node, f"{at - began:.0f}", f"{value:.1f}"] for at, value in points)

    def compare(self, resource, node, earlier, later, tolerance=1):
        """Returns whether the node's mean has levelled off between two periods, and a description."""
        before, after = (mean_during(self.series[resource][node], period) for period in (earlier, later))
        pools = resource.pool_size * self.cluster.shards
        is_level = after <= (pools or before + tolerance * (before * resource.growth + resource.slack))
        return is_level, f"{node} {before:,.0f} → {after:,.0f}{'' if is_level else ' (grows)'}"
