"""Follows the chart's README on real Kubernetes, and verifies the data after each step. Start it with `run`."""

import http.client
import json
import os
import subprocess
import time
from pathlib import Path

import cluster
from cluster import NODE, REGISTRY, Failed, shell, wait_until
from data import Application

CHART = Path(__file__).resolve().parents[3] / "node/packaging/helm"
DOMAIN = "orders-nodes.db.svc.cluster.local"
INITIAL_MEMBERS = ["orders-0", "orders-1", "orders-2"]
# All pods share one machine with one slow CPU.
VALUES = f"image.repository={REGISTRY}/quorate,separateMachines=false,resources.requests.cpu=100m,partitions=16"
STARTED = time.monotonic()


def say(text):
    print(f"== {(time.monotonic() - STARTED) / 60:4.1f} min: {text}")


def quorate(line):
    return json.loads(shell(f"quorate --profile cluster/client.toml --output json {line}") or "null")


def retry(line):
    """Repeats an idempotent `quorate` command until it succeeds."""
    return wait_until(f"`{line}` succeeds", lambda: [quorate(f"--timeout 5m {line}")])[0]


def get(what):
    return json.loads(shell(f"kubectl get {what} --output json"))


def fails(line, text):
    try:
        shell(line)
    except Failed as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"{line} succeeded")


def pods():
    return {pod["metadata"]["name"]: pod for pod in get("pods")["items"]}


def running_pods():
    """Returns the UIDs of the pods that are not being deleted. A replaced pod has a new UID."""
    return {pod["metadata"]["uid"] for pod in pods().values() if "deletionTimestamp" not in pod["metadata"]}


def condition(pod, kind):
    return next((each for each in pod["status"].get("conditions", []) if each["type"] == kind), {})


def is_ready(name):
    return condition(get(f"pod/{name}"), "Ready").get("status") == "True"


def members():
    return {node["name"]: node for node in retry("cluster status")["nodes"]}


def apply_secret():
    shell("quorate tls secret --name orders cluster/orders-*/tls | kubectl apply --server-side -n db -f -")


def upgrade(values):
    """Changes the release, and waits until the StatefulSet controller has acted on the change."""
    shell(f"helm upgrade orders {CHART} -n db --reset-then-reuse-values --set {values}")
    generation = get("statefulset/orders")["metadata"]["generation"]
    shell(f"kubectl wait statefulset/orders --for jsonpath={{.status.observedGeneration}}={generation} --timeout 15m")


def evict(name):
    """Returns a command that asks for an eviction, as `kubectl drain` does, but changes nothing."""
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
    return f"echo '{eviction}' | kubectl create --raw /api/v1/namespaces/db/pods/{name}/eviction?dryRun=All -f -"


def change_ring(change):
    retry(f"ring stage {change}")
    try:
        quorate(f"--timeout 10m ring commit {retry('ring plan')['digest']}")
    except Failed as error:
        # A busy guest can lose the connection. `verify` notices if the change was not committed.
        if "unknown_outcome" not in str(error):
            raise
    retry("ring wait")


def wait_converged(names):
    wait_until("the pods are ready", lambda: all(map(is_ready, names)))
    states = lambda: {name: node["state"] for name, node in members().items()}
    wait_until("the nodes are up", lambda: states() == dict.fromkeys(names, "up"))
    retry("cluster wait-converged")


def verify(application, names=INITIAL_MEMBERS):
    wait_converged(names)
    restarts = {name: pod["status"]["containerStatuses"][0]["restartCount"] for name, pod in pods().items()}
    assert restarts == dict.fromkeys(names, 0), restarts
    application.load(5)
    application.verify()


def install():
    say("install the chart, and write data")
    shell("kubectl create namespace db")
    shell("kubectl label namespace db pod-security.kubernetes.io/{enforce,warn}=restricted")
    shell(f"quorate init orders-{{0,1,2}}.{DOMAIN} --alias orders.db.svc")
    apply_secret()
    shell(f"helm install orders {CHART} -n db --set {VALUES},image.tag=old")
    wait_converged(INITIAL_MEMBERS)
    application = Application(quorate("tls token --ca cluster/ca --role write")["token"])
    application.load(50)
    verify(application)
    return application


def delete_pod(application):
    say("delete a pod")
    address, directory = get("pod/orders-1")["status"]["podIP"], members()["orders-1"]["id"]
    with application.running():
        shell("kubectl delete pod -n db orders-1")
        wait_converged(INITIAL_MEMBERS)
    assert get("pod/orders-1")["status"]["podIP"] != address
    assert members()["orders-1"]["id"] == directory
    verify(application)


def replace_pod(name):
    retry(f"cluster check --down {name}")
    shell(f"kubectl delete pod -n db {name}")
    retry("cluster wait-converged")
    shell(f"kubectl wait -n db pod/{name} --for condition=Ready --timeout 10m")


def roll(application):
    say("begin an upgrade while a pod is down: nothing may stop a second pod")
    with application.running():
        shell(f"kubectl cordon {NODE} && kubectl delete pod -n db orders-0")
        wait_until("the pod is pending", lambda: condition(get("pod/orders-0"), "PodScheduled"))
        before = running_pods()
        upgrade("image.tag=new")
        fails("quorate --profile cluster/client.toml --timeout 60s cluster check --down orders-1", "exit code 6")
        fails(evict("orders-1"), "disruption budget")
        assert running_pods() == before, "the upgrade stopped a pod"
        shell(f"kubectl uncordon {NODE}")
        wait_converged(INITIAL_MEMBERS)
        wait_until("an eviction is allowed", lambda: shell(evict("orders-1")))

        say("replace the pods one at a time, and finalize")
        for name in INITIAL_MEMBERS:
            replace_pod(name)
        wait_converged(INITIAL_MEMBERS)
        retry("cluster finalize --yes")
    assert {pod["spec"]["containers"][0]["image"] for pod in pods().values()} == {f"{REGISTRY}/quorate:new"}
    verify(application)


def scale_up(application):
    say("add a node")
    before = running_pods()
    shell(f"""quorate tls node --ca cluster/ca --name orders-3 --out cluster/orders-3/tls \
        --host orders-3.{DOMAIN} --host orders.db.svc""")
    apply_secret()
    upgrade("replicas=4")
    wait_until("the node has joined", lambda: "orders-3" in members())
    assert not is_ready("orders-3")
    change_ring("join orders-3")
    assert before < running_pods()
    verify(application, [*INITIAL_MEMBERS, "orders-3"])


def scale_down(application):
    say("remove the node")
    before = running_pods()
    change_ring("leave orders-3")
    upgrade("replicas=3")
    shell("kubectl delete pvc -n db data-orders-3")
    assert running_pods() < before
    verify(application)


def watch_readiness(name):
    """Sends the chart's readiness probe to a new pod until it succeeds, and returns the distinct responses."""
    address = wait_until("the pod has an address", lambda: get(f"pod/{name}")["status"].get("podIP"))
    path = get(f"pod/{name}")["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"]
    responses = {}

    def probe():
        connection = http.client.HTTPConnection(address, 8400, timeout=60)
        connection.request("GET", path)
        response = connection.getresponse()
        responses[response.read().decode().strip()] = response.status
        return response.status == 200

    wait_until("the probe succeeds", probe, interval=0.5)
    return responses


def replace_volume(application):
    say("replace a volume")
    volume = get("pvc/data-orders-0")["spec"]["volumeName"]
    shell("kubectl delete pvc -n db data-orders-0 --wait=false")
    shell("kubectl delete pod -n db orders-0")
    responses = watch_readiness("orders-0")
    wait_converged(INITIAL_MEMBERS)
    print(f"   the readiness probe returned {responses}")
    assert "ready, rebuilding" not in responses, "the disruption budget counts a rebuilding node as available"
    assert get("pvc/data-orders-0")["spec"]["volumeName"] != volume
    assert "rebuilding: receiving" in shell("kubectl logs orders-0")
    verify(application)


def check_zones():
    say("with zones, only the pod of the machine's zone is scheduled; the optional objects are valid")
    shell("helm uninstall orders -n db")
    wait_until("the pods are gone", lambda: not pods())
    shell(f"kubectl label node {NODE} topology.kubernetes.io/zone=b")
    optional = "redis=true,backup.enabled=true,backup.root=s3://backups/orders,backup.keep=30d,backup.encrypted=true"
    zoned = f"orders {CHART} -n db --set 'zones={{a,b,c}}' --set {optional}"
    # This turns violations of the Pod Security Standard into errors.
    shell(f"helm template {zoned} | kubectl create --dry-run=server --warnings-as-errors -f -")
    shell(f"helm install {zoned}")
    expected = {"orders-a-0": "False", "orders-b-0": "True", "orders-c-0": "False"}
    scheduled = lambda: {name: condition(pod, "PodScheduled").get("status") for name, pod in pods().items()}
    wait_until("the pods are scheduled", lambda: scheduled() == expected)


def save_logs():
    commands = "kubectl get pods,pvc,events; kubectl logs --prefix --tail 300 -l app.kubernetes.io/name=quorate"
    with open("logs/pods.log", "w") as log:
        subprocess.run(commands, shell=True, stdout=log, stderr=log)
    print(f"the logs are in {os.path.realpath('logs')}")


def main():
    say("start Kubernetes")
    cluster.start()
    application = install()
    # The upgrade comes first, so that the other steps test the new image.
    for step in [roll, delete_pod, scale_up, scale_down, replace_volume]:
        step(application)
    check_zones()
    say("all checks passed")


if __name__ == "__main__":
    try:
        main()
    except Exception:
        save_logs()
        raise
