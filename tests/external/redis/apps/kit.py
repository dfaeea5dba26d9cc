"""Helpers for the Python applications."""

import contextlib
import multiprocessing
import os
import subprocess
import sys
import time

URL = os.environ["REDIS_URL"]
NAME = os.environ["NAME"]
# A limit for waits that only a failure should reach.
WAIT_MAX = 60


def check(what, found, expected):
    if found != expected:
        sys.exit(f"{what}: {found!r}, not {expected!r}")


def midway():
    """Pauses until standard input closes, so that the test can kill a node."""
    print("midway")
    sys.stdin.read()


def until(read):
    """Polls `read` until its result is truthy or the wait times out, and returns the last result."""
    end = time.monotonic() + WAIT_MAX
    while not (value := read()) and time.monotonic() < end:
        time.sleep(0.1)
    return value


def in_parallel(count, function):
    """Runs `function` in `count` parallel processes, and returns the results."""
    with multiprocessing.get_context("fork").Pool(count) as pool:
        calls = [pool.apply_async(function) for _ in range(count)]
        return [call.get(WAIT_MAX) for call in calls]


@contextlib.contextmanager
def worker(*arguments):
    """Runs a Python module in the background during the `with` block."""
    process = subprocess.Popen([sys.executable, "-m", *arguments], stdin=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
