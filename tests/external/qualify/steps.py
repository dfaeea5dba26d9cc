"""Runs the steps of a qualification, saves their results, and writes the report."""

import fcntl
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
LOG_LINES_IN_REPORT = 12
STEP_TIMEOUT_S = 4 * 3600


@dataclass
class Step:
    name: str
    command: list
    evidence: str = ""
    """A pattern that the output must contain, for a command that can also succeed by testing nothing."""
    details: str = ""
    """A Markdown file that the command writes, relative to the report, which includes it."""


def run_contained(command, log):
    """Runs a command, and returns its exit code, or None after STEP_TIMEOUT_S.

    The command has its own PID and mount namespaces. The kernel therefore removes its detached nodes, virtual
    machines and mounts when it ends, and also when this process is killed.
    """
    user = ["--map-root-user"] if os.geteuid() else []
    namespaces = ["unshare", *user, "--pid", "--fork", "--kill-child", "--mount-proc"]
    init = ["bash", "-c", '"$@"; exit', "init"]  # a shell, because process 1 must reap orphans
    # Use the usual place for temporary files, because the paths of sockets must be short.
    with tempfile.TemporaryDirectory(prefix="q", ignore_cleanup_errors=True) as scratch:
        os.chmod(scratch, 0o1777)
        try:
            return subprocess.run(
                ["setpriv", "--pdeathsig", "KILL", *namespaces, *init, *command],
                cwd=ROOT,
                env={**os.environ, "TMPDIR": scratch},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                timeout=STEP_TIMEOUT_S,
            ).returncode
        except subprocess.TimeoutExpired:
            return None


def try_lock(file):
    """Locks a file until it is closed. Returns False if somebody else holds the lock."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def commit_of_tests():
    described = subprocess.run("git describe --always --dirty".split(), cwd=ROOT, capture_output=True, text=True)
    return described.stdout.strip() or "unknown"


class Qualification:
    """The results of the steps for one candidate. A saved result counts only if it has the same `checksums`."""

    def __init__(self, name, checksums, steps, directory):
        self.name, self.checksums, self.steps, self.directory = name, checksums, steps, directory

    def _path(self, step, extension):
        return self.directory / f"{step.name}.{extension}"

    def _log(self, step):
        return self._path(step, "log").read_text(errors="replace")

    def result(self, step):
        """Returns the saved result of a step, or None if it has not run to its end with these packages."""
        try:
            saved = json.loads(self._path(step, "json").read_text())
        except (FileNotFoundError, ValueError):
            return None
        return saved if saved["checksums"] == self.checksums else None

    def open_steps(self):
        """Returns the steps that have failed or have not run."""
        return [step for step in self.steps if not (result := self.result(step)) or result["failure"]]

    def run(self, names):
        """Runs those of the named steps that have not passed. A failure does not stop the later steps.

        Several processes can share the work: each leaves out the steps that another is running or has passed.
        """
        pending = [step for step in self.open_steps() if step.name in names]
        for number, step in enumerate(pending, 1):
            heading = f"[{number}/{len(pending)}] {step.name}"
            with self._path(step, "lock").open("w") as lock:
                if not try_lock(lock) or step not in self.open_steps():
                    print(f"{heading} was taken by another process", flush=True)
                    continue
                print(f"{heading}; its output goes to {self._path(step, 'log')}", flush=True)
                result = self._run_step(step)
                self._path(step, "json").write_text(json.dumps(result, indent=2))
            print(f"      {result['failure'] or 'passed'} after {result['seconds']} s", flush=True)

    def _run_step(self, step):
        self._path(step, "json").unlink(missing_ok=True)
        if step.details:
            shutil.rmtree((self.directory / step.details).parent, ignore_errors=True)
        began, commit = time.time(), commit_of_tests()
        with self._path(step, "log").open("w") as log:
            code = run_contained(step.command, log)
        if code != 0:
            failure = "timed out" if code is None else f"failed with exit code {code}"
        elif not re.search(step.evidence, self._log(step), re.MULTILINE):
            failure = "skipped some of its tests"
        elif step.details and not (self.directory / step.details).exists():
            failure = f"did not write {step.details}"
        else:
            failure = None
        return {
            "checksums": self.checksums,
            "commit": commit,
            "began": time.strftime("%Y-%m-%d %H:%M", time.gmtime(began)),
            "seconds": round(time.time() - began),
            "failure": failure,
        }

    def verdict(self):
        names = ", ".join(step.name for step in self.open_steps())
        return f"Not qualified, because these steps have not passed: {names}." if names else "Qualified."

    def write_report(self):
        """Writes the report in Markdown, and returns its path."""
        lines = [f"# Qualification of {self.name}", "", f"**{self.verdict()}**", ""]
        lines += [f"- SHA-256 of the {what}: `{checksum}`" for what, checksum in self.checksums.items()]
        lines += ["", "| Step | Result | Began (UTC) | Seconds | Commit of the tests |", "|---|---|---|--:|---|"]
        sections = []
        for step in self.steps:
            if result := self.result(step):
                cells = [result["failure"] or "passed", result["began"], result["seconds"], result["commit"]]
                lines.append(f"| [{step.name}]({step.name}.log) | {' | '.join(map(str, cells))} |")
                sections += ["", f"## {step.name}", "", self._details(step)]
            else:
                lines.append(f"| {step.name} | not run | | | |")
        report = self.directory / "report.md"
        report.write_text("\n".join(lines + sections) + "\n")
        return report

    def _details(self, step):
        """Returns the step's own summary, with its headings and links adjusted, or else the end of its output."""
        summary = self.directory / step.details
        if not summary.is_file():
            return "\n".join(["```text", *self._log(step).splitlines()[-LOG_LINES_IN_REPORT:], "```"])
        text = re.sub(r"(?m)^#", "###", summary.read_text())
        return text.replace("](", f"]({summary.parent.name}/")
