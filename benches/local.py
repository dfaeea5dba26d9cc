"""Runs `quorate dev` in the current directory, for the benchmarks beside this file."""

import contextlib
import os
import shutil
import subprocess
import sys

QUORATE = os.path.abspath(shutil.which(os.environ.get("QUORATE", "quorate")) or sys.exit("no quorate found"))
BENCH = os.path.join(os.path.dirname(QUORATE), "quorate-bench")


def run(program, line, text=None):
    done = subprocess.run([program, *line.split()], input=text, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{program} {line} has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


@contextlib.contextmanager
def cluster(options):
    try:
        run(QUORATE, f"dev {options} --detach")
        converge()
        yield
    finally:
        subprocess.run([QUORATE, "dev", "stop"], capture_output=True)
        shutil.rmtree("quorate-dev", ignore_errors=True)


def converge():
    run(QUORATE, "cluster wait-converged --timeout 10m")
