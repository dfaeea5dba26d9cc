"""What the Python applications share."""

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
    """Gives the test the chance to kill a node."""
    print("midway")
    sys.stdin.read()


def until(read):
    """The first true value of `read`, or its last one."""
    end = time.monotonic() + WAIT_MAX
    while not (value := read()) and time.monotonic() < end:
        time.sleep(0.1)
    return value


def together(count, function):
    """The results of `function` in so many processes."""
    with multiprocessing.get_context("fork").Pool(count) as pool:
        calls = [pool.apply_async(function) for _ in range(count)]
        return [call.get(WAIT_MAX) for call in calls]


@contextlib.contextmanager
def worker(*arguments):
    """Runs a Python module meanwhile."""
    process = subprocess.Popen([sys.executable, "-m", *arguments], stdin=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
