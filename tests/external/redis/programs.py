"""Starts the small programs in `apps` and `clients`, and finds the versions of their libraries."""

import contextlib
import importlib.metadata
import json
import os
import pathlib
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).parent
INTERPRETERS = {".py": sys.executable, ".cjs": "node", ".php": "php"}
# Only a program that hangs should reach this limit, also on a busy machine.
TIMEOUT_SECONDS = 120


class Program(contextlib.AbstractContextManager):
    """A process in its own directory. $REDIS_URL names a node, and $NAME is a unique key prefix."""

    def __init__(self, file, url, *words, **variables):
        file = HERE / file
        self.name = f"k{secrets.token_hex(4)}"
        self.directory = pathlib.Path(tempfile.mkdtemp(dir="."))
        own = {"REDIS_URL": url, "NAME": self.name, "PYTHONPATH": str(file.parent), "PYTHONUNBUFFERED": "1"}
        with open(self.directory / "out", "wb") as out, open(self.directory / "errors", "wb") as errors:
            self.process = subprocess.Popen(
                [INTERPRETERS[file.suffix], file, *words],
                cwd=self.directory,
                env=os.environ | own | variables,
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=errors,
                start_new_session=True,
            )

    def __exit__(self, *_):
        self.stop()

    def stop(self):
        """Ends the program and the workers that it has started."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def lines(self):
        """The complete lines that the program has printed."""
        return (self.directory / "out").read_text(errors="replace").split("\n")[:-1]

    def wait_for_output(self, condition):
        """Waits until `condition` holds for the printed lines. Returns False if the program ends or hangs."""
        end = time.monotonic() + TIMEOUT_SECONDS
        while not condition(self.lines()):
            if self.process.poll() is not None or time.monotonic() > end:
                return False
            time.sleep(0.05)
        return True

    def succeeds(self):
        try:
            return self.process.wait(TIMEOUT_SECONDS) == 0
        except subprocess.TimeoutExpired:
            return False

    def report_failure(self, what):
        """Prints the program's last errors, and ends it."""
        status = self.process.poll()
        errors = (self.directory / "errors").read_text(errors="replace").splitlines()
        print(f"failed: {what} ({'still runs' if status is None else f'status {status}'})")
        print("".join(f"    {line[:300]}\n" for line in errors[-15:]), end="", flush=True)
        self.stop()


def version(package):
    """The version of `pypi:NAME`, `npm:NAME`, `php:EXTENSION` or `program:NAME`."""
    source, name = package.split(":")
    if source == "pypi":
        return importlib.metadata.version(name)
    if source == "npm":
        return json.loads(pathlib.Path(os.environ["NODE_PATH"], name, "package.json").read_text())["version"]
    words = ["php", "-r", f"echo phpversion('{name}');"] if source == "php" else [name, "--version"]
    text = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    found = re.search(r"\d+\.\d+\.\d+", text)
    return found[0] if found else "unknown"
