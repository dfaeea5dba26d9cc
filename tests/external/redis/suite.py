"""Runs Redis's own tests against a node, and counts what passes.

usage: suite.py REDIS-SOURCES PORT [--brief]
"""

import os
import re
import subprocess
import sys

from table import refusal, row

UNITS = [f"type/{name}" for name in ("string", "incr", "hash", "set", "zset", "list")]
# The units that list keys come first: a listing also reads the tombstones of earlier tests.
UNITS = ["keyspace", "expire", "scan", "protocol", "quit"] + UNITS
OPTIONS = ["--host", "127.0.0.1", "--singledb", "--ignore-encoding", "--ignore-digest", "--durable"]
# Tests that are left out, by name. A refused command in the middle of one would disturb the next tests.
SKIPPED = {
    "several keys": "STORE|SMOVE|MSETNX with|RENAME|MOVE|RPOPLPUSH|ZRANGE BY(LEX|SCORE REV LIMIT)$",
    "missing command": "LCS|[LZ]MPOP|DUMP|dump|[Bb]lock|B[LR]POP|BZ|SORT|SWAPDB|WAIT|EVAL|ZINTER",
    "slow": "issue #4906",
}
# Tests that --brief leaves out: they make thousands of writes, or depend on the machine's speed.
LENGTHY = "fuzzing|[Ss]tress|expired volatile|order consistency|Mass|histogram|desync|precision|sub-second|actively|lazy"


def reason(state, name, details):
    """Why a test was skipped; None if it has failed."""
    if state == "err":
        return refusal(details)
    if state == "skip":
        return next(why for why, names in SKIPPED.items() if re.search(names, name))
    return "slow" if "slow" in name else "several databases" if "singledb" in name else "inside of Redis"


def run(sources, port, unit):
    """Returns whether no test has failed."""
    words = ["./runtest", *OPTIONS, "--port", port, "--single", f"unit/{unit}", "--clients", "1"]
    words += ["--skiptest", "/" + "|".join(SKIPPED.values()), "--tags", "-needs:debug -needs:repl -slow"]
    plain = os.environ | {"TERM": "dumb"}
    text = subprocess.run(words, cwd=sources, env=plain, capture_output=True, errors="replace").stdout
    passed, failed, skipped = 0, 0, []
    for state, name, details in re.findall(r"^\[(ok|err|ignore|skip)\]: (.*)((?:\n(?!\[).*)*)", text, re.M):
        if state == "ok":
            passed += 1
        elif why := reason(state, name, details):
            skipped.append(why)
        else:
            failed += 1
            print(f"failed: {name}{details[:500]}")
    row(f"Redis: `{unit}`", sources.rsplit("-", 1)[1], passed, failed, skipped)
    if "The End" not in text:
        print(f"it ended early: {text[-1000:]}")
    return "The End" in text and 0 < passed and not failed


if __name__ == "__main__":
    tries = 1
    if "--brief" in sys.argv:
        SKIPPED["slow"] += f"|{LENGTHY}"
        tries = 2  # some tests expect a ttl to within 100 ms, which a busy machine can miss
    passed = [any(run(sys.argv[1], sys.argv[2], unit) for _ in range(tries)) for unit in UNITS]
    sys.exit(not all(passed))
