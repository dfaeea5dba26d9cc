"""Runs the pods of rendered manifests as a kubelet would, each with its own network and root directory.

This process is the rest of the cluster: it has the bridge, and a shared /etc/hosts stands for DNS.
"""

import base64
import copy
import itertools
import os
import shlex
import subprocess
import time
import urllib.request
from pathlib import Path

TIMEOUT_SECONDS = 180
# A user namespace has no user but root.
HAS_USERS = Path("/proc/self/uid_map").read_text().split()[2] != "1"
urllib.request.install_opener(urllib.request.build_opener(urllib.request.ProxyHandler({})))


def sh(script):
    subprocess.run(["bash", "-ec", script], check=True)


def wait_until(what, poll):
    """Calls `poll` until it returns something true. An OSError counts as "not yet"."""
    deadline, found = time.monotonic() + TIMEOUT_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if found := poll():
                return found
        except OSError as error:
            found = error
        time.sleep(0.2)
    raise AssertionError(f"timed out waiting until {what}: {found}")


def matches(selector, labels):
    return selector.items() <= labels.items()


class Pod:
    def __init__(self, name, stateful_set, address):
        self.name, self.address, self.volumes = name, address, name
        self.subdomain = stateful_set["spec"]["serviceName"]
        self.labels = stateful_set["spec"]["template"]["metadata"]["labels"]
        self.spec = stateful_set["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"]
        self.process = None

    def port(self, name):
        return next(port["containerPort"] for port in self.container["ports"] if port["name"] == name)

    def probe(self, kind):
        assert self.process.poll() is None, f"{self.name} has ended"
        get = self.container[kind]["httpGet"]
        url = f"http://{self.address}:{self.port(get['port'])}{get['path']}"
        return urllib.request.urlopen(url, timeout=self.container[kind]["timeoutSeconds"]).status == 200

    def expand(self, text):
        (variable,) = self.container["env"]
        assert variable["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
        return text.replace(f"$({variable['name']})", self.name)

    def arguments(self):
        return [self.expand(word) for word in self.container["args"]]


class Cluster:
    def __init__(self, directory, namespace):
        self.dir, self.namespace = directory, namespace
        self.objects, self.pods = {}, {}
        self.numbers = itertools.count(2)
        self.hosts = directory / "hosts"
        self.hosts.touch()
        sh(f"""
            mount -t tmpfs none /run && mount --bind {self.hosts} /etc/hosts
            ip link set lo up && ip link add pods type bridge
            ip address add 10.78.0.1/24 dev pods && ip link set pods up""")

    def apply(self, manifests):
        self.objects |= {(each["kind"], each["metadata"]["name"]): each for each in manifests}

    def all(self, kind):
        return [each for (its_kind, _), each in self.objects.items() if its_kind == kind]

    def start_missing(self):
        """Starts and returns all missing pods, each with an address that no pod has had."""
        new = []
        for stateful_set in self.all("StatefulSet"):
            assert stateful_set["spec"]["podManagementPolicy"] == "Parallel"
            for ordinal in range(stateful_set["spec"]["replicas"]):
                name = f"{stateful_set['metadata']['name']}-{ordinal}"
                if name not in self.pods:
                    self.pods[name] = Pod(name, stateful_set, f"10.78.0.{next(self.numbers)}")
                    new.append(self.pods[name])
                    # As in a real cluster, the first pod starts before the others have names.
                    self.publish_dns(ready=[])
                    self.start(new[-1])
        return new

    def reconcile(self, meanwhile=lambda: None):
        """Starts all missing pods, and waits for their probes."""
        new = self.start_missing()
        meanwhile()
        for pod, kind in itertools.product(new, ["startupProbe", "livenessProbe", "readinessProbe"]):
            wait_until(f"{pod.name} passes its {kind}", lambda: pod.probe(kind))
        self.publish_dns(ready=self.pods.values())

    def publish_dns(self, ready):
        """Writes the Services' DNS names. A Service with a cluster IP resolves directly to a ready pod."""
        lines = ["127.0.0.1 localhost"]
        for service in self.all("Service"):
            name, spec = service["metadata"]["name"], service["spec"]
            pods = self.pods.values() if spec.get("publishNotReadyAddresses") else ready
            pods = [pod for pod in pods if matches(spec["selector"], pod.labels)]
            short = f"{name}.{self.namespace}.svc"
            if spec.get("clusterIP") == "None":
                own = [pod for pod in pods if pod.subdomain == name]
                lines += [f"{pod.address} {pod.name}.{short}.cluster.local" for pod in own]
            else:
                lines += [f"{pod.address} {name} {short} {short}.cluster.local" for pod in pods[-1:]]
        self.hosts.write_text("\n".join(lines) + "\n")

    def volume(self, pod, name):
        """Returns the directory of a volume, with the owners and modes that `fsGroup` gives it."""
        path = self.dir / "volumes" / pod.volumes / name
        path.mkdir(parents=True, exist_ok=True)
        source = next((volume for volume in pod.spec["volumes"] if volume["name"] == name), {})
        if "configMap" in source:
            for file, text in self.objects["ConfigMap", source["configMap"]["name"]]["data"].items():
                (path / file).write_text(text)
        elif "secret" in source:
            for file, text in self.objects["Secret", source["secret"]["secretName"]]["data"].items():
                (path / file).write_bytes(base64.b64decode(text))
                (path / file).chmod(source["secret"]["defaultMode"])
        else:
            # Some drivers do this at every mount, whatever fsGroupChangePolicy says.
            sh(f"chmod -R g+rwX {path}")
        if HAS_USERS:
            sh(f"chgrp -R {pod.spec['securityContext']['fsGroup']} {path}")
        return path

    def start(self, pod):
        veth = f"pod{pod.address.split('.')[-1]}"
        sh(f"""
            ip netns add {pod.address} && ip link add {veth} type veth peer eth0 netns {pod.address}
            ip link set {veth} master pods up && ip -n {pod.address} link set lo up
            ip -n {pod.address} address add {pod.address}/24 dev eth0
            ip -n {pod.address} link set eth0 up""")
        root = self.dir / "roots" / pod.address
        (root / "etc").mkdir(parents=True)
        # The image has only the program. A debug build also needs the system's libraries.
        script = [f"mount --bind {root} {root}", f"cd {root}", "touch quorate etc/hosts"]
        script += [f"mount --bind {os.environ['QUORATE']} quorate", f"mount --bind {self.hosts} etc/hosts"]
        for system in filter(os.path.exists, ["/lib", "/lib64", "/usr", "/proc", "/dev"]):
            script += [f"mkdir .{system}", f"mount --rbind {system} .{system}"]
        if rocksdb := os.environ.get("ROCKSDB_LIB_DIR"):
            script += ["mkdir rocksdb", f"mount --bind {rocksdb} rocksdb", "export LD_LIBRARY_PATH=/rocksdb"]
        for mount in pod.container["volumeMounts"]:
            at, options = f".{mount['mountPath']}", "bind,ro" if mount.get("readOnly") else "bind"
            inner = mount.get("subPath") or pod.expand(mount.get("subPathExpr", ""))
            source = self.volume(pod, mount["name"]) / inner
            script.append(f"install -D /dev/null {at}" if source.is_file() else f"mkdir -p {at}")
            script.append(f"mount -o {options} {source} {at}")
        assert pod.container["securityContext"]["readOnlyRootFilesystem"]
        script.append(f"mount -o remount,bind,ro {root}")
        user = "--userspec={runAsUser}:{runAsGroup} --groups={fsGroup}".format(**pod.spec["securityContext"])
        script.append(f"exec chroot {user if HAS_USERS else ''} . /quorate {shlex.join(pod.arguments())}")
        command = ["nsenter", f"--net=/run/netns/{pod.address}", "unshare", "--mount"]
        with open(self.dir / f"{pod.name}.log", "a") as log:
            pod.process = subprocess.Popen(
                [*command, "bash", "-ec", "\n".join(script)], env={"PATH": os.environ["PATH"]}, stderr=log
            )

    def clone(self, name):
        """Starts a second pod with this name and a copy of the volume, and returns its exit code."""
        original = self.pods[name]
        clone = copy.copy(original)
        clone.address, clone.volumes = f"10.78.0.{next(self.numbers)}", "clone"
        self.snapshot(name, "clone")
        # As after a forced deletion, the name resolves to the new pod while the old one still runs.
        self.pods[name] = clone
        self.publish_dns(ready=[])
        self.start(clone)
        try:
            return clone.process.wait(TIMEOUT_SECONDS)
        finally:
            clone.process.kill()
            self.pods[name] = original
            self.publish_dns(ready=self.pods.values())

    def snapshot(self, name, to):
        pid, volumes = self.pods[name].process.pid, self.dir / "volumes"
        sh(f"kill -STOP {pid}; cp -a {volumes / name} {volumes / to}; kill -CONT {pid}")

    def delete(self, name, *, gracefully):
        """Stops a pod, and removes its address and DNS name. Its volume remains."""
        pod = self.pods[name]
        if gracefully:
            pod.process.terminate()
            assert pod.process.wait(TIMEOUT_SECONDS) == 0
        else:
            # Disconnect the network first, so that the other nodes get no notice of the shutdown.
            sh(f"ip -n {pod.address} link set eth0 down")
            pod.process.kill()
            pod.process.wait()
        sh(f"ip netns delete {pod.address}")
        del self.pods[name]
        self.publish_dns(ready=self.pods.values())

    def stop(self):
        for pod in self.pods.values():
            if pod.process:
                pod.process.kill()
                pod.process.wait()
