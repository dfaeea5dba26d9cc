"""What the benchmarks beside this file share. Their clusters come from tests/launcher."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/launcher"))
import launcher
from launcher import QUORATE, Failed

BENCH = os.path.join(os.path.dirname(QUORATE), "quorate-bench")
UNKNOWN, UNAVAILABLE, CONFLICT = 4, 5, 6  # exit codes


def run(program, line, text=None):
    done = subprocess.run([program, *line.split()], input=text, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{program} {line} has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


class Cluster(launcher.Cluster):
    def __enter__(self):
        self.converge()
        return self

    def retry(self, line, tolerated=()):
        """Runs an idempotent command, retrying while the cluster is busy. `tolerated` exit codes are success."""
        for retries_left in reversed(range(60)):
            try:
                return self.run(line)
            except Failed as error:
                if error.exit_code in tolerated:
                    return ""
                if error.exit_code not in (UNKNOWN, UNAVAILABLE) or not retries_left:
                    raise
            time.sleep(1)

    def converge(self):
        self.retry("cluster wait-converged --timeout 1m")

    def load(self, options):
        """Runs the load generator, and returns its figures."""
        keys = "" if "--key-dist" in options else "--key-dist uniform"
        return json.loads(run(BENCH, f"run --profile {self.profile} {keys} --json - {options}"))

    def pipe(self, line, **streams):
        """Starts a command that reads or writes a stream."""
        return subprocess.Popen([self.binary, *line.split()], env=self.environment(), **streams)
