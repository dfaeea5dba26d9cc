"""The three nodes that the tests use. `run` says where they are.

usage: cluster.py      starts an empty cluster, and prints the URL of its first node
"""

import os
import pathlib
import subprocess

DIRECTORY = os.environ["QUORATE_DEV"]
PORT = int(os.environ["QUORATE_REDIS_PORT"])


def dev(*words, check=True):
    words = [os.environ["QUORATE"], "dev", *map(str, words), "--dir", DIRECTORY]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if check and done.returncode:
        raise RuntimeError(f"{' '.join(words)}: {done.stderr}")


def fresh(nodes=3, multi="refuse"):
    """Starts an empty cluster. Returns the URL of its first node."""
    dev("stop", check=False)
    options = "--nodes", nodes, "--redis-multi", multi  # `--fresh` would keep those of the last cluster
    dev("--fresh", "--detach", "--base-port", PORT, "--base-http", PORT + 1000, *options)
    token = pathlib.Path(DIRECTORY, "http.token").read_text().strip()
    return f"redis://:{token}@127.0.0.1:{PORT - 1000}"


if __name__ == "__main__":
    print(fresh())
