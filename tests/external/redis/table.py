"""The table of results. Each suite adds its row to the file in $ROWS.

usage: table.py DOCUMENT      puts the rows into the document
"""

import os
import pathlib
import re
import sys

HEAD = "| suite | version | passed | failed | skipped, and why |\n|---|---|---|---|---|\n"
# Parts of the errors with which a node refuses what it does not offer.
REFUSALS = {
    "several keys": "only one key changes",
    "missing command": "unknown command|not supported|(is|are) supported|not possible in a transaction",
    "inside of Redis": "cannot be set by clients",
}


def refusal(error):
    """Why a test with this error counts as skipped; None if it has failed."""
    return next((why for why, pattern in REFUSALS.items() if re.search(pattern, error)), None)


def row(suite, version, passed, failed=0, skipped=()):
    """`skipped` has one reason for each test."""
    reasons = "; ".join(f"{skipped.count(why)} {why}" for why in sorted(set(skipped)))
    line = f"| {suite} | {version} | {passed} | {failed} | {reasons or 0} |"
    print(line, flush=True)
    with open(os.environ["ROWS"], "a", encoding="utf-8") as rows:
        print(line, file=rows)


if __name__ == "__main__":
    document = pathlib.Path(sys.argv[1])
    before, after = document.read_text().split(HEAD)
    rows = pathlib.Path(os.environ["ROWS"]).read_text()
    document.write_text(before + HEAD + rows + re.sub(r"\A(\|.*\n)*", "", after))
