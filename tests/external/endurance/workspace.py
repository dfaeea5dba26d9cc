"""A temporary directory for the run, and a watchdog that kills the run's processes however the run ends.

Nodes leave the driver's process group, so the watchdog finds them by an inherited environment variable. It starts
its work when the driver's end of a pipe closes, which also happens after SIGKILL.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

MARKER = "ENDURANCE_WORKSPACE"


class Workspace:
    def __init__(self, out):
        self.path = Path(tempfile.mkdtemp(prefix="quorate-endurance-"))
        command = [sys.executable, "-B", __file__, self.path, out]
        self.watchdog = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
        os.environ[MARKER] = str(self.path)

    def close(self, keep_data):
        """Kills all processes, copies the nodes' logs to the output directory, and deletes the data."""
        self.watchdog.communicate(b"keep" if keep_data else b"")


def marked_processes(workspace):
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if f"{MARKER}={workspace}".encode() in path.read_bytes().split(b"\0"):
                found.append(int(path.parent.name))
    return found


def watch(workspace, out):
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    keep_data = sys.stdin.read() == "keep"
    # A process has no environment while it executes a program, so one empty search is not enough.
    empty_searches = 0
    while empty_searches < 3:
        processes = marked_processes(workspace)
        empty_searches = 0 if processes else empty_searches + 1
        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.1)
    for log in workspace.glob("*/node*/node.log"):
        shutil.copy(log, out / f"{log.parents[1].name}-{log.parent.name}.log")
    if not keep_data:
        shutil.rmtree(workspace)


if __name__ == "__main__":
    watch(*map(Path, sys.argv[1:]))
