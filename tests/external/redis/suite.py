"""Runs Redis's own tests against a node, and counts what passes.

usage: suite.py REDIS-SOURCES WORD [--brief]      runs the units that have the word in their name
"""

import os
import pathlib
import re
import subprocess
import sys

import proxy
from launcher import Cluster
from table import unsupported_reason, row

UNITS = [f"type/{name}" for name in ("string", "incr", "hash", "set", "zset", "list")]
# The units that list keys come first: a listing also reads the tombstones of earlier tests.
UNITS = ["keyspace", "expire", "scan", "protocol", "quit", "pubsub"] + UNITS + ["scripting"]
OPTIONS = ["--host", "127.0.0.1", "--singledb", "--ignore-encoding", "--ignore-digest", "--durable"]
# Tests that are left out, by name. A rejected command in the middle of one would disturb the next tests.
SKIPPED = {
    "several keys": "STORE|SMOVE|MSETNX with|RENAME|MOVE|moved into place|RPOPLPUSH|ZRANGE BY(LEX|SCORE REV LIMIT)$",
    "missing command": "LCS|[LZ]MPOP|DUMP|dump|client unblock|SORT|SWAPDB|ZINTER",
    "slow": "issue #4906",
}
# These units have their own skip lists. Any error in their other tests counts as a failure.
SKIPPED_IN = {
    "pubsub": {"missing command": "Keyspace notifications|CLIENT REPLY"},
    "scripting": {
        "several keys": "Correct handling of reused argv",
        "undeclared key": "non-deterministic commands|massive arguments|key with expiration set",
        "missing command": "SORT|XREAD|run (brpoplpush|blmove)|ACL|Timedout (read-only|script does not)",
        "missing library": "cmsgpack|JSON smoke test|Binary code loading",
        # Redis 7.0 rejects blocking pops in a script. Later versions pop without waiting, as a node does.
        "changed in later Redis": "can't run (b[lr]pop|bzpopm..) command",
        # Redis sends a partial reply up to its stack limit, and then an error. A node sends only the error.
        "other limit": "return recursive object",
        "inside of Redis": "OOM|allow-oom|good replicas|Lua stack|FLUSH ASYNC|Timedout script link"
        "|Consistent eval error|LUA redis.(error|status)_reply",
    },
}
# Tests that --brief leaves out: they make thousands of writes, or depend on the machine's speed.
LENGTHY = "fuzzing|[Ss]tress|expired volatile|order consistency|Mass|histogram|desync|precision|sub-second|actively|lazy"
BRIEF = "--brief" in sys.argv


def skip_patterns(unit):
    """The patterns for the names of the tests that do not run, by reason."""
    if unit in SKIPPED_IN:
        return SKIPPED_IN[unit]
    return SKIPPED | {"slow": f"{SKIPPED['slow']}|{LENGTHY}"} if BRIEF else SKIPPED


def patch_scripting_tests(sources):
    """Patches the downloaded scripting tests where the suite's options are not enough."""
    file = pathlib.Path(sources, "tests/unit/scripting.tcl")
    text = file.read_text()
    # Each test would run twice, once through FUNCTION.
    text = text.replace("foreach is_eval {0 1}", "foreach is_eval {1}")
    # Luau starts this error message with a lower-case letter.
    file.write_text(text.replace("*Attempt to modify a readonly", "*ttempt to modify a readonly"))


def skip_reason(unit, state, name, details):
    """Why a test was skipped; None if it has failed."""
    if state == "err":
        return None if unit in SKIPPED_IN else unsupported_reason(details)
    if state == "skip":
        return next(why for why, names in skip_patterns(unit).items() if re.search(names, name))
    return "slow" if "slow" in name else "several databases" if "singledb" in name else "inside of Redis"


def run(sources, port, unit):
    """Returns whether no test has failed."""
    words = ["./runtest", *OPTIONS, "--port", port, "--single", f"unit/{unit}", "--clients", "1"]
    words += ["--skiptest", "/" + "|".join(skip_patterns(unit).values()), "--tags", "-needs:debug -needs:repl -slow"]
    words += ["--timeout", "90" if BRIEF else "600"]  # a test may wait for ever for a message or an element
    plain = os.environ | {"TERM": "dumb"}
    text = subprocess.run(words, cwd=sources, env=plain, capture_output=True, errors="replace").stdout
    passed, failed, skipped = 0, 0, []
    for state, name, details in re.findall(r"^\[(ok|err|ignore|skip)\]: (.*)((?:\n(?!\[).*)*)", text, re.M):
        if state == "ok":
            passed += 1
        elif why := skip_reason(unit, state, name, details):
            skipped.append(why)
        else:
            failed += 1
            print(f"failed: {name}{details[:500]}")
    row(f"Redis: `{unit}`", sources.rsplit("-", 1)[1], passed, failed, skipped)
    if "The End" not in text:
        print(f"it ended early: {text[-1000:]}")
    return "The End" in text and 0 < passed and not failed


if __name__ == "__main__":
    sources, word = sys.argv[1:3]
    patch_scripting_tests(sources)
    tries = 2 if BRIEF else 1  # some tests expect a ttl to within 100 ms, which a busy machine can miss
    with Cluster() as cluster:
        port = str(proxy.start(cluster.redis_port(), cluster.token))
        passed = [any(run(sources, port, unit) for _ in range(tries)) for unit in UNITS if word in unit]
    sys.exit(not all(passed) if passed else f'No unit has "{word}" in its name.')
