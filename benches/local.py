"""Runs `quorate dev` in the current directory, for the benchmarks beside this file."""

import contextlib
import os
import shutil
import subprocess
import sys
import time

QUORATE = os.path.abspath(shutil.which(os.environ.get("QUORATE", "quorate")) or sys.exit("no quorate found"))
BENCH = os.path.join(os.path.dirname(QUORATE), "quorate-bench")
UNKNOWN, UNAVAILABLE, CONFLICT = 4, 5, 6  # exit codes


def run(program, line, text=None):
    done = subprocess.run([program, *line.split()], input=text, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{program} {line} has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def run_retrying(line, tolerated=()):
    """Runs an idempotent command, retrying while the cluster is busy. `tolerated` exit codes are success."""
    for _ in range(60):
        done = subprocess.run([QUORATE, *line.split()], capture_output=True, text=True)
        if done.returncode in (0, *tolerated):
            return done.stdout
        if done.returncode not in (UNKNOWN, UNAVAILABLE):
            break
        time.sleep(1)
    sys.exit(f"{QUORATE} {line} has failed:\n{done.stdout}{done.stderr}")


@contextlib.contextmanager
def cluster(options, program=QUORATE):
    try:
        run(program, f"dev {options} --detach")
        converge()
        yield
    finally:
        subprocess.run([QUORATE, "dev", "stop"], capture_output=True)
        shutil.rmtree("quorate-dev", ignore_errors=True)


def converge():
    run_retrying("cluster wait-converged --timeout 1m")
