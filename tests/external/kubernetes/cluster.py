"""A Kubernetes cluster with one node. It needs the namespaces and the working directory that `run` prepares.

Emulation is slow, so the QEMU guest runs only what reconfigures its machine: containerd, the kubelet and kube-proxy.
The control plane and CoreDNS run here. This network namespace has routes to the pods and Services, and resolves
their names, so a client here sees the same network as a client in a pod.
"""

import json
import os
import secrets
import shlex
import shutil
import subprocess
import time
from pathlib import Path

HOST, GUEST = "192.168.7.1", "192.168.7.2"
PODS, SERVICES = "10.244.0.0/24", "10.96.0.0/16"
NODE = "guest"
REGISTRY = "images.test"
VOLUMES = 10
daemons = {}


class Failed(Exception):
    """A command failed."""


def shell(line, stdin=None):
    """Runs a command line, and returns its output."""
    process = subprocess.run(["bash", "-o", "pipefail", "-c", line], input=stdin, capture_output=True, text=True)
    if process.returncode != 0:
        raise Failed(f"{line}: exit code {process.returncode}: {process.stdout}{process.stderr}")
    return process.stdout


def wait_until(what, attempt, interval=3):
    """Repeats `attempt` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + 900
    while True:
        ended = [name for name, process in daemons.items() if process.poll() is not None]
        assert not ended, f"{ended} ended unexpectedly"
        try:
            if result := attempt():
                return result
        except (Failed, OSError) as error:
            result = error
        assert time.monotonic() < deadline, f"timed out waiting until {what}: {result}"
        time.sleep(interval)


def spawn(line):
    name, *arguments = shlex.split(line)
    with open(f"logs/{name}.log", "w") as log:
        daemons[name] = subprocess.Popen([name, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def create(kind, name, version="v1", **fields):
    manifest = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
    shell("kubectl create -f -", json.dumps(manifest))


def create_network():
    Path("resolv.conf").write_text(f"nameserver {HOST}\nsearch cluster.local\noptions ndots:3\n")
    shell(f"""set -e
        mount --bind resolv.conf /etc/resolv.conf
        ip link set lo up
        ip tuntap add tap0 mode tap
        ip address add {HOST}/24 dev tap0
        ip link set tap0 up
        ip route add {PODS} via {GUEST}
        ip route add {SERVICES} via {GUEST}""")


def start_control_plane():
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    os.environ["KUBECONFIG"] = os.path.abspath("kubeconfig")
    shell(f"""set -e
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api -addext subjectAltName=IP:{HOST} \
            -keyout api.key -out api.pem
        kubectl config set-cluster test --server https://{HOST}:6443 --certificate-authority api.pem --embed-certs
        kubectl config set-credentials admin --token {token}
        kubectl config set-context test --cluster test --user admin --namespace db
        kubectl config use-context test""")
    spawn("etcd --data-dir etcd")
    spawn(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {HOST}
        --tls-cert-file api.pem --tls-private-key-file api.key --token-auth-file tokens.csv
        --service-account-issuer test --service-account-key-file api.key --service-account-signing-key-file api.key
        --service-cluster-ip-range {SERVICES} --kubelet-preferred-address-types InternalIP""")
    wait_until("the API server is ready", lambda: shell("kubectl get --raw /readyz"))
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    spawn(f"kube-controller-manager {common} --node-monitor-grace-period 10m")
    spawn(f"kube-scheduler {common}")
    # As with kubeadm's configuration, a pod's name may resolve to its previous address for 30 seconds.
    Path("Corefile").write_text(""". {
        kubernetes cluster.local {
            kubeconfig kubeconfig test
            ttl 30
        }
        cache 30
    }""")
    spawn("coredns -conf Corefile")


def start_node():
    shutil.copy("kubeconfig", "root")
    shell("mkfs.ext4 -q -E lazy_itable_init=0 -d root disk 32G && rm -rf root")
    # With norandmaps, QEMU can reuse its translation of a program for the next process.
    boot = "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet panic=-1 mitigations=off norandmaps init=/init"
    spawn(f"""qemu-system-x86_64 -accel tcg,tb-size=2000 -cpu Westmere -m 10G
        -nodefaults -display none -serial stdio -no-reboot
        -drive file=disk,format=raw,if=none,id=disk,cache=unsafe -device nvme,drive=disk,serial=1
        -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=
        -kernel kernel -append '{boot}' """)
    wait_until("the node is ready", lambda: shell(f"kubectl wait node/{NODE} --for condition=Ready --timeout 0"))


def create_volumes():
    """Offers directories of the guest as local volumes, through the default storage class."""
    local = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
    create("StorageClass", "local", "storage.k8s.io/v1", **local)
    shell("kubectl annotate storageclass local storageclass.kubernetes.io/is-default-class=true")
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
    for number in range(VOLUMES):
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/volumes/{number}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        }
        create("PersistentVolume", f"local-{number}", spec=spec)


def start():
    create_network()
    start_control_plane()
    create_volumes()
    start_node()
