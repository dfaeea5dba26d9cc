"""The bulk of the data, which `quorate-bench` reads, overwrites and verifies through the Rust library."""

import json
import signal
import subprocess
import threading
import time

from cluster import Failed, eventually

BUCKET = "bulk"
VALUE_BYTES = 4000


class BulkLoad:
    def __init__(self, bench, cluster, out, records, rate):
        self.cluster, self.out, self.records = cluster, out, records
        # For each finished run of the load generator, the time at which its load began, and its results.
        self.runs = []
        self.command = [bench, "run", "--dir", cluster.directory]
        self.command += f"--bucket {BUCKET} --records {records} --value-bytes {VALUE_BYTES}".split()
        self.command += f"--workload a --key-dist uniform --clients 16 --rate {rate}".split()
        self.process = self.timer = self.began = None

    @property
    def log(self):
        return self.out / f"bench-{len(self.runs) + 1}.log"

    def total(self, count):
        """Returns the sum of a function of the results over all runs."""
        return sum(count(results) for _, results in self.runs)

    def fill(self):
        # The load generator does not record its retries. With strict quorums, it needs no exemptions.
        self.cluster.create_bucket(BUCKET, "--sloppy", "false")
        self.cluster.converge()
        self.launch("--duration", "1s")
        if self.process.wait() != 0:
            raise Failed(f"the load generator could not fill its bucket; see {self.log.name}")

    def launch(self, *options):
        with self.log.open("w") as log:
            environment = self.cluster.environment()
            self.process = subprocess.Popen([*self.command, *options], stdout=log, stderr=log, env=environment)

    def start(self, seconds):
        """Returns once the load generator has read all records, and its load has begun."""
        self.log.with_suffix(".json").unlink(missing_ok=True)
        self.launch("--duration", f"{seconds:.0f}s", "--verify", "--json", self.log.with_suffix(".json"))
        eventually("the bulk load begins", lambda: "errors:" in self.log.read_text() or self.process.poll() is not None)
        self.began = time.time()
        # Its final check must follow the last fault. So suspend it shortly before, if the schedule is late.
        self.timer = threading.Timer(seconds - 10, self.process.send_signal, [signal.SIGSTOP])
        self.timer.daemon = True
        self.timer.start()

    def finish(self):
        """Waits for the end of the load and for its final check, and adds the results to `runs`."""
        self.timer.cancel()
        self.timer.join()
        self.process.send_signal(signal.SIGCONT)
        results = self.log.with_suffix(".json")
        if self.process.wait() not in (0, 1) or not results.exists():
            raise Failed(f"the load generator failed: {self.log.read_text().splitlines()[-1]}")
        self.runs.append((self.began, json.loads(results.read_text())))
