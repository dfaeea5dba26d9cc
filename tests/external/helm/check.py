"""Checks the chart's manifests, and then follows its README with the pods of pods.py. Start it with `run`."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import textwrap
import time
import urllib.error
import urllib.request
from pathlib import Path

import kubernetes_validate
import yaml
from pods import Cluster, matches, wait_until

CHART = Path(__file__).resolve().parents[3] / "node/packaging/helm"
QUORATE = os.environ["QUORATE"]
ZONES = "zones={a,b,c}"
# Few partitions and no grace period make the test short.
SMALL = ["partitions=16", "redis=true", 'settings=drain_grace = "0s"\nmemory = "512MiB"']


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def flags(values):
    return [word for value in values for word in ["--set", value]]


def render(*values):
    text = output("helm", "template", "orders", CHART, "--namespace", "db", *flags(values))
    return list(filter(None, yaml.safe_load_all(text)))


def policies(manifests):
    return [each["spec"] for each in manifests if each["kind"] == "NetworkPolicy"]


def check_manifests():
    everything = [
        *[ZONES, "replicas=7", "founders=5", "redis=true", "separateMachines=false", "secretName=keys"],
        *["storage.className=ssd", "nodeSelector.disk=ssd", "podAnnotations.a=b", "allowedHosts={db}"],
        *["httpOrigins={https://shop.example}", "shards=2", "bootstrapWithout={orders-c-0}"],
    ]
    for version, values, sizes in [("1.25", [], [3]), ("1.35", everything, [3, 2, 2])]:
        output("helm", "lint", "--strict", CHART, *flags(values))
        manifests = render(*values)
        for manifest in manifests:
            kubernetes_validate.validate(manifest, version, strict=True)
        sets = [each["spec"] for each in manifests if each["kind"] == "StatefulSet"]
        (budget,) = [each["spec"] for each in manifests if each["kind"] == "PodDisruptionBudget"]
        assert [spec["replicas"] for spec in sets] == sizes
        args = sets[0]["template"]["spec"]["containers"][0]["args"]
        assert ("--bootstrap-without=orders-c-0" in args) == bool(values)
        assert all(spec["updateStrategy"] == {"type": "OnDelete"} for spec in sets)
        (policy,) = policies(manifests)
        nodes, clients = policy["ingress"]
        assert nodes["from"] == [{"podSelector": policy["podSelector"]}]
        assert clients["from"] == [{"podSelector": {}}]
        for spec in sets:
            labels = spec["template"]["metadata"]["labels"]
            assert matches(policy["podSelector"]["matchLabels"], labels)
            ports = spec["template"]["spec"]["containers"][0]["ports"]
            ports = [{"port": at["containerPort"], "protocol": at.get("protocol", "TCP")} for at in ports]
            quic = [{"port": 7400 + shard, "protocol": "UDP"} for shard in range(2 if values else 1)]
            assert (nodes["ports"], clients["ports"]) == (quic, ports) and ports[: len(quic)] == quic
            assert matches(budget["selector"]["matchLabels"], labels)
            assert [other for other in sets if matches(other["selector"]["matchLabels"], labels)] == [spec]
    assert policies(render("networkPolicy.clients=null", "shards=2"))[0]["ingress"] == [nodes]
    assert policies(render("networkPolicy.enabled=false")) == []
    both = render("redisScripts=true") + render("redisScripts=false")
    with_scripts, without = [each["spec"]["template"] for each in both if each["kind"] == "StatefulSet"]
    assert with_scripts != without, "changing redisScripts must mark the pods as outdated"
    kinds = {each["kind"]: each for each in render("podMonitor.enabled=true", "podMonitor.labels.team=db")}
    monitor, pod = kinds["PodMonitor"], kinds["StatefulSet"]["spec"]["template"]
    assert monitor["metadata"]["labels"]["team"] == "db"
    assert monitor["spec"]["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    limit = "shards=4,resources.limits.memory="
    for enough in ["4Gi", "4096Mi", "4.3G", "4294967296", "null", '3Gi,settings=memory = "2GiB"']:
        render(limit + enough)
    shards = ["shards=3", "shards=2,partitions=8", *(limit + less for less in ["2Gi", "4095Mi", "4G", "4294967295"])]
    zones = ["zones={a,a}", "zones={a,b,c,d}"]
    for wrong in ["replicas=2", "replicaCount=5", "partitions=100", "storage.size=20GB", *zones, *shards]:
        result = subprocess.run(["helm", "template", CHART, "--set", wrong], capture_output=True)
        assert result.returncode != 0, wrong


def run_readme_block(block, cluster):
    """Runs the `quorate` commands of a block of the README. The test's cluster stands in for kubectl."""
    text = re.findall(r"```sh\n(.*?)```", (CHART / "README.md").read_text(), re.DOTALL)[block]
    for line in text.replace("\\\n", "").splitlines():
        command, _, kubectl = line.partition(" | ")
        if command.startswith("quorate "):
            printed = output("bash", "-c", QUORATE + command.removeprefix("quorate"))
            if kubectl:
                kubernetes_validate.validate(json.loads(printed), "1.35", strict=True)
                cluster.apply([json.loads(printed)])


def quorate(line):
    """Runs a command and returns its JSON output. Raises OSError on failure, so that it can be polled."""
    command = [QUORATE, "--profile", "cluster/client.toml", "--output", "json", *line.split()]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode != 0:
        raise OSError(f"{line}: {process.stdout}{process.stderr}")
    return json.loads(process.stdout)


def check_all_serve(cluster, key):
    """Waits until each node sees all as up, and reads all three replicas of a key."""
    for name in cluster.pods:
        through = f"--node {name}.orders-nodes.db.svc.cluster.local:7400 --pin"

        def all_are_up():
            states = {node["name"]: node["state"] for node in quorate(f"{through} status")["nodes"]}
            return states == dict.fromkeys(cluster.pods, "up")

        wait_until(f"{name} sees all nodes", all_are_up)
        got = wait_until(f"{name} reads {key}", lambda: quorate(f"{through} get default {key} --r 3"))
        assert {sibling["value"] for sibling in got["siblings"]} == {"tea"}, got


def put(key, w):
    wait_until(f"{key} is written", lambda: quorate(f"put default {key} tea --w {w}"))


def check_tokens(cluster, *, plaintext):
    """Uses a token from another host, with and without TLS."""
    token = quorate("tls token --ca cluster/ca --role read")["token"]
    authority = ssl.create_default_context(cafile="cluster/ca/ca.pem")
    handlers = [urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=authority)]

    def status(origin, path="/v1/buckets", **headers):
        headers["Authorization"] = f"Bearer {token}"
        request = urllib.request.Request(f"{origin}:8400{path}", headers=headers)
        try:
            return urllib.request.build_opener(*handlers).open(request).status
        except urllib.error.HTTPError as error:
            return error.code

    pod = "orders-b-0.orders-nodes.db.svc.cluster.local"
    service = "orders.db.svc"
    for origin in [f"https://{service}", f"https://{pod}"]:
        assert status(origin) == 200, origin
    assert status("http://orders", Host="evil.example") == 403
    for path in ["/v1/buckets", "/"]:
        assert status("http://orders", path) == (200 if plaintext else 403), path
    assert status("http://orders", "/metrics") == 200

    def redis(line, wrap=lambda link, server_hostname: link):
        with wrap(socket.create_connection((service, 6379)), server_hostname=service) as link:
            link.sendall(f"{line}\r\n".encode())
            return link.makefile().readline()

    for line, expected in [(f"AUTH {token}", "+OK"), (f"HELLO 3 AUTH default {token}", "%")]:
        assert redis(line, authority.wrap_socket).startswith(expected)
        assert redis(line).startswith(expected if plaintext else "-DENIED")

    # A loopback client may use plaintext, but must not be referred to nodes that would reject it.
    script = textwrap.dedent(f"""
        import http.client
        link = http.client.HTTPConnection("127.0.0.1:8400")
        link.request("GET", "/v1/nodes", headers={{"Authorization": "Bearer {token}"}})
        print(link.getresponse().read().decode())""")
    inside = f"--net=/run/netns/{cluster.pods['orders-b-0'].address}"
    assert bool(json.loads(output("nsenter", inside, sys.executable, "-c", script))["nodes"]) == plaintext


def check_files(cluster):
    """Checks private keys and permissions from inside each running node's file system."""
    for name, pod in cluster.pods.items():
        root = Path(f"/proc/{pod.process.pid}/root")
        texts = [file.read_text() for file in (root / "etc/quorate").rglob("*") if file.is_file()]
        own = Path(f"cluster/{name}/tls/node.key").read_text()
        assert [text for text in texts if "PRIVATE KEY" in text] == [own], name
        assert (root / "var/lib/quorate/data").stat().st_mode & 0o777 == 0o700


def check_backup_job():
    """Runs the CronJob's commands with its profile, but with a directory instead of an object store."""
    assert all(each["kind"] != "CronJob" for each in render())
    for extra in ["backup.encrypted=true", "backup.keep=30d"]:
        manifests = render(ZONES, "backup.enabled=true", "backup.root=s3://series", extra)
        own = {each["kind"]: each for each in manifests if each["metadata"]["name"] == "orders-backup"}
        kubernetes_validate.validate(own["CronJob"], "1.25", strict=True)
    pod = own["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]
    peers = [peer["podSelector"]["matchLabels"] for peer in policies(manifests)[0]["ingress"][0]["from"]]
    assert [matches(peer, pod["metadata"]["labels"]) for peer in peers] == [False, True]
    shutil.copytree("cluster/client", "job/secret")
    os.mkdir("job/config")
    Path("job/config/client.toml").write_text(own["ConfigMap"]["data"]["client.toml"])
    for container in pod["spec"]["initContainers"] + pod["spec"]["containers"]:
        args = [arg.removeprefix("s3://") for arg in container["args"]]
        output(QUORATE, "--profile", "job/config/client.toml", *args)
    assert quorate("backup verify series")["keys"] == 1


def check_pods(cluster):
    print("the pods bootstrap a cluster", flush=True)
    run_readme_block(0, cluster)
    cluster.apply(render(ZONES, *SMALL))
    cluster.reconcile()
    put("first", w=3)
    check_all_serve(cluster, "first")
    label = "topology.kubernetes.io/zone"
    zones = {name: pod.spec["nodeSelector"][label] for name, pod in cluster.pods.items()}
    assert {node["name"]: node["zone"] for node in quorate("status")["nodes"]} == zones
    assert sorted(zones.values()) == ["a", "b", "c"]
    check_tokens(cluster, plaintext=False)
    check_backup_job()

    print("a pod vanishes, and comes back under another address", flush=True)
    cluster.delete("orders-b-0", gracefully=False)
    put("meanwhile", w=2)
    cluster.reconcile()
    check_all_serve(cluster, "meanwhile")

    print("all pods come back under other addresses", flush=True)
    for name in list(cluster.pods):
        cluster.delete(name, gracefully=True)
    cluster.apply(render(ZONES, *SMALL, "plaintext=true"))
    cluster.reconcile()
    check_all_serve(cluster, "first")
    check_tokens(cluster, plaintext=True)
    check_files(cluster)

    print("a pod is added", flush=True)
    run_readme_block(1, cluster)
    cluster.apply(render(ZONES, *SMALL, "replicas=4"))
    stage = "ring stage join orders-a-1"
    cluster.reconcile(meanwhile=lambda: wait_until("the join is staged", lambda: quorate(stage)))
    quorate(f"--timeout 3m ring commit {quorate('ring plan')['digest']}")
    quorate("ring wait")
    check_all_serve(cluster, "first")

    print("an initial member loses its volume, after the ring has changed", flush=True)
    cluster.delete("orders-a-0", gracefully=True)
    shutil.rmtree(cluster.dir / "volumes/orders-a-0")
    cluster.reconcile()
    check_all_serve(cluster, "first")

    print("the shards are doubled", flush=True)
    cluster.apply(render(ZONES, *SMALL, "replicas=4", "shards=2", 'settings=drain_grace = "0s"\nmemory = "1GiB"'))
    for name in list(cluster.pods):
        cluster.delete(name, gracefully=True)
        cluster.reconcile()
    wait_until("the change is staged", lambda: quorate("ring stage shards 2"))
    quorate(f"--timeout 3m ring commit {quorate('ring plan')['digest']}")
    quorate("ring wait")
    check_all_serve(cluster, "first")


def check_volume_recovery(cluster):
    volumes = cluster.dir / "volumes"
    print("a new cluster grows from one initial member", flush=True)
    for name in list(cluster.pods):
        cluster.delete(name, gracefully=True)
    shutil.rmtree(volumes)
    cluster.apply(render(ZONES, *SMALL, "founders=1"))
    via_first = "--node orders-a-0.orders-nodes.db.svc.cluster.local:7400 --pin"

    def stage():
        for name in ["orders-b-0", "orders-c-0"]:
            wait_until("the join is staged", lambda: quorate(f"{via_first} ring stage join {name}"))

    cluster.reconcile(meanwhile=stage)
    quorate(f"{via_first} --timeout 3m ring commit {quorate(f'{via_first} ring plan')['digest']}")
    quorate(f"{via_first} ring wait")
    put("grown", w=3)

    print("the only initial member loses its volume", flush=True)
    cluster.delete("orders-a-0", gracefully=False)
    shutil.rmtree(volumes / "orders-a-0")
    cluster.start_missing()
    assert cluster.pods["orders-a-0"].process.wait(120) == 2
    cluster.apply(render(ZONES, *SMALL, "founders=1", "rejoinVia=orders-b-0"))
    cluster.delete("orders-a-0", gracefully=False)
    cluster.reconcile()
    check_all_serve(cluster, "grown")

    def directories():
        return [node["id"] for node in quorate("status")["nodes"]]

    print("a pod is cloned", flush=True)
    before = directories()
    assert cluster.clone("orders-b-0") == 2
    check_all_serve(cluster, "grown")
    assert directories() == before

    print("all volumes are restored from snapshots", flush=True)
    for name in cluster.pods:
        put(name, w=3)
        time.sleep(5)
        cluster.snapshot(name, f"{name}.snapshot")
    for name in list(cluster.pods):
        cluster.delete(name, gracefully=False)
        shutil.rmtree(volumes / name)
        (volumes / f"{name}.snapshot").rename(volumes / name)
    cluster.apply(render(ZONES, *SMALL, "founders=1", "fromSnapshot=true"))
    cluster.reconcile()
    check_all_serve(cluster, "grown")
    assert directories() == before


def main():
    os.umask(0o022)
    check_manifests()
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        os.environ["XDG_STATE_HOME"] = directory
        cluster = Cluster(Path(directory), "db")
        try:
            check_pods(cluster)
            check_volume_recovery(cluster)
        except BaseException:
            for log in sorted(cluster.dir.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
            raise
        finally:
            cluster.stop()
    print("the chart works")


main()
