"""The tables of results. Each part adds its rows to a file in the directory $ROWS.

usage: table.py DOCUMENT [--keep]      puts the rows into the document, below the head of their table
  --keep   keeps the document's rows that this run has no result for
"""

import os
import pathlib
import re
import sys

HEADS = {
    "applications": "| application | version | used for | `redis_multi` | three nodes | one is killed |",
    "clients": "| client | version | restart of its node | large pipeline | full scan |",
    "failover": "| client with failover | version | continues when its node is killed | longest gap |",
    "suites": "| suite | version | passed | failed | skipped, and why |",
}
# Patterns for the errors with which a node rejects unsupported features, by skip reason.
REJECTIONS = {
    "several keys": "only one key changes",
    "missing command": "unknown command|not supported|(is|are) supported|not possible in a transaction",
    "inside of Redis": "cannot be set by clients",
}
# These commands must be supported, so "unknown command" for them is a failure, not a skip.
REQUIRED_COMMANDS = "EVAL(SHA)?(_RO)?|SCRIPT|PUBLISH|P?(UN)?SUBSCRIBE|B[LR]POP|BZPOP(MIN|MAX)"


def unsupported_reason(error):
    """Why a test with this error counts as skipped; None if it has failed."""
    if re.search(f"unknown command '({REQUIRED_COMMANDS})'", error, re.I):
        return None
    return next((why for why, pattern in REJECTIONS.items() if re.search(pattern, error)), None)


def add(table, *cells):
    line = f"| {' | '.join(map(str, cells))} |"
    print(line, flush=True)
    with pathlib.Path(os.environ["ROWS"], table).open("a", encoding="utf-8") as rows:
        print(line, file=rows)


def row(suite, version, passed, failed=0, skipped=()):
    """Adds a row to the table of suites. `skipped` has one reason for each test."""
    reasons = "; ".join(f"{skipped.count(why)} {why}" for why in sorted(set(skipped)))
    add("suites", suite, version, passed, failed, reasons or 0)


def verdict(passed):
    return "works" if passed else "**fails**"


def replace(text, head, rows, keep):
    """Returns the text with these rows in the table that begins with `head`."""
    table = re.search(rf"^{re.escape(head)}\n\|[-|]+\n((?:\|.*\n)*)", text, re.M)
    if not table:
        sys.exit(f"The document is unchanged, because it lacks a table with this head:\n{head}")
    kept = table[1].splitlines(keepends=True) if keep else []
    by_name = {line.split("|")[1]: line for line in kept + rows}
    return text[: table.start(1)] + "".join(by_name.values()) + text[table.end(1) :]


if __name__ == "__main__":
    document = pathlib.Path(sys.argv[1])
    text = document.read_text(encoding="utf-8")
    for file in pathlib.Path(os.environ["ROWS"]).iterdir():
        rows = file.read_text(encoding="utf-8").splitlines(keepends=True)
        text = replace(text, HEADS[file.name], rows, keep="--keep" in sys.argv)
    document.write_text(text, encoding="utf-8")
