"""Rolls four nodes forward, back and forward again, and finalizes. `run` prepares the arguments."""

import json
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "launcher"))
from launcher import Cluster, eventually
from load import MODES, Load
from quorate_client import Client, Denied

OLD, NEW, OLD_SOURCES = sys.argv[1:]
NODES = ["n1", "n2", "n3", "n4"]  # one more than the replication factor, so that there are hints
CLUSTER = Cluster(f"--nodes {len(NODES)}", binary=OLD)
HTTP = [CLUSTER.url(node) for node in NODES]
WORK, DEV = CLUSTER.work, CLUSTER.directory


def cli(binary, *words, code=0):
    """Runs a command, checks its exit code, and returns its last line of JSON."""
    command = [binary, "--output", "json", *words]
    if words[0] in ("get", "put", "patch", "increment"):
        command += ["--timeout", "20s"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=CLUSTER.environment())
    assert done.returncode == code, done
    return json.loads((done.stdout.splitlines() or ["null"])[-1])


old, new = partial(cli, OLD), partial(cli, NEW)


def metric(node, name):
    return CLUSTER.metrics(node)[name]


def rejected(code, expected, *words):
    message = new(*words, code=code)["error"]["message"]
    assert expected in message, message


def formats():
    return {path.read_text() for path in DEV.glob("node*/data/FORMAT")}


def stop(node):
    assert metric(node, "peer_messages_unknown_total") == 0, f"{node} got a message that it cannot decode"
    assert old("cluster", "status")["cluster"]["corrupt"] == 0
    old("dev", "node", "stop", node)


def start(binary, node):
    cli(binary, "dev", "node", "start", node)
    old("cluster", "wait-converged")
    print(node, "runs the", "old" if binary == OLD else "new", "release", flush=True)


def roll(binary, nodes):
    for node in nodes:
        stop(node)
        eventually("hints", lambda: old("cluster", "status")["cluster"]["hints"] > 0)
        start(binary, node)


def revoke(binary, user):
    """Issues a token and revokes it. Returns the token."""
    token = old("tls", "token", "--ca", str(DEV / "ca"), "--role", "read", "--name", user)["token"]
    Client(HTTP, token=token).get("default", "k")
    cli(binary, "access", "revoke", user, "--yes")
    check_revoked(token)
    return token


def check_revoked(token):
    for address in HTTP:
        try:
            Client([address], token=token, discover=False).get("default", "k")
        except Denied:
            continue
        raise AssertionError(f"{address} accepts a revoked token")


def use_cli(run, name):
    """Runs the main commands on a new bucket."""
    for command in [
        f"bucket create {name} --sorted",
        f"bucket set {name} --ttl 1h",
        f"put {name} k v --sort s",
        f"add {name} k member",
        f"items {name} k",
        f"keys {name}",
        f"explain {name} k --sort s",
        f"export {name}",
        f"backup {name} --bucket {name} --bucket document",
        f"backup verify {name}",
        f"delete {name} k --sort s",
        f"bucket drop {name} --yes",
        *["bucket list", "access list", "ring show", "ring transfers", "hints", "top --once", "slow"],
    ]:
        run(*command.split())


def check_old_binary_is_rejected():
    stop("n4")
    data = DEV / "node4/data"
    serve = [OLD, "serve", "--config", DEV / "node4/node.toml"]

    def contents():
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    before = contents()
    done = subprocess.run(serve, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0 and "has format" in done.stderr and contents() == before, done
    done = subprocess.run([*serve, "--data-dir", WORK / "empty"], capture_output=True, text=True, timeout=60)
    assert done.returncode != 0 and "upgrade that node" in done.stderr, done
    logs = list(DEV.glob("node*/node.log"))
    eventually("a log line", lambda: any("rejected a node or client of an older release" in log.read_text() for log in logs))
    start(NEW, "n4")


def upgrade(load):
    finalize = ["cluster", "finalize", "--yes"]
    original = formats()
    # Without a new cluster version there is nothing to finalize, and the old release can always return.
    has_new_version = new("cluster", "status")["upgrade"] != "finalized"
    use_cli(old, "before")
    roll(NEW, NODES[:2])
    for port in map(CLUSTER.quic_port, ("n1", "n4")) if has_new_version else ():
        rejected(6, "n3 runs", *finalize, "--node", f"127.0.0.1:{port}", "--pin")
    assert metric("n1", "upgrade_ready") == 0
    revoked = [revoke(NEW, "mixed")]
    use_cli(old, "mixed-old")
    use_cli(new, "mixed-new")
    load.advance()
    roll(NEW, NODES[2:])
    revoked.append(revoke(OLD, "upgraded"))
    old("restore", "before", "--bucket", "before", "--as", "by-old")
    # A directory that the new release has created must be rolled back too.
    stop("n2")
    shutil.rmtree(DEV / "node2/data")
    start(NEW, "n2")
    load.advance()
    roll(OLD, NODES)
    for token in revoked:
        check_revoked(token)
    old("scrub", "--wait")
    roll(NEW, NODES)

    if has_new_version:
        stop("n3")
        rejected(5, "n3", *finalize)
        assert formats() == original
        start(NEW, "n3")
        eventually("ready", lambda: new("cluster", "status")["upgrade"] == "ready")
        eventually("the metric", lambda: metric("n1", "upgrade_ready"))
        rejected(2, "--yes", "cluster", "finalize")
    version = new(*finalize)["cluster_version"]
    assert new(*finalize)["cluster_version"] == new("cluster", "status")["cluster_version"] == version
    assert not formats() & original if has_new_version else formats() == original
    print("finalized at cluster version", version, flush=True)

    if has_new_version:
        check_old_binary_is_rejected()
    use_cli(old, "after")
    new("restore", "before", "--bucket", "before", "--as", "by-new")
    for bucket in ("by-old", "by-new"):
        assert old("get", bucket, "k", "--sort", "s")["siblings"][0]["value"] == "v"
    for token in revoked:
        check_revoked(token)


def main():
    token = CLUSTER.token

    def javascript(program):
        command = ["node", "--input-type=module", "--eval", program, "--", token, *HTTP]
        return subprocess.check_output(command, cwd=f"{OLD_SOURCES}/client/js", text=True, env=CLUSTER.environment())

    db = Client(HTTP, token=token)
    load = Load(db, old, javascript)
    with db.lock("strong", "lock"):  # leaving the block fails, with the reason, if the lock was lost
        load.advance()
        upgrade(load)
    load.finish()
    new("verify")
    print("passed, with the modes", ", ".join(MODES))


os.chdir(WORK)
try:
    main()
except BaseException:
    CLUSTER.close(keep_data=True)
    print("the logs are in", DEV)
    raise
CLUSTER.close()
