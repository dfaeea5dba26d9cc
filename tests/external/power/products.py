"""The products of `run`: how each one starts, and how its clients write and read.

Each runs with the settings that its package installs, except for ports, directories, and the settings
that its name mentions. A connection has two methods: `put` returns when the write is acknowledged, and
raises an error otherwise; `get` returns the values of those keys that exist.
"""

import base64
import http.client
import json
import re
import shutil
import socket
import subprocess

from launcher import QUORATE, Cluster, reserve_ports

PORT = reserve_ports(2)  # for the other stores
TIMEOUT = 10  # seconds until a request fails


def number(value):
    """Values begin with a number, which rises with each write of the key."""
    return int(value.split(" ", 1)[0])


def encode(text):
    return base64.b64encode(text.encode()).decode()


def decode(text):
    return base64.b64decode(text).decode()


class Http:
    def __init__(self, port, token=""):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}

    def call(self, method, path, body, headers={}):
        self.connection.request(method, path, body, self.headers | headers)
        response = self.connection.getresponse()
        body = response.read()
        if 300 <= response.status:
            raise OSError(f"{response.status} {body[:200]}")
        return response.headers, body


class QuorateHttp(Http):
    """Sends the context of a key with its next write, which then replaces the last one."""

    def __init__(self, port, token, contexts):
        super().__init__(port, token)
        self.contexts = contexts

    def put(self, key, value):
        context = {"X-Quorate-Context": self.contexts[key]} if key in self.contexts else {}
        headers, _ = self.call("PUT", f"/kv/default/{key}", value, context)
        self.contexts[key] = headers["X-Quorate-Context"]

    def get(self, keys):
        gets = [{"op": "get", "bucket": "default", "key": key} for key in keys]
        _, body = self.call("POST", "/kv/_batch", json.dumps({"operations": gets}))
        values = {}
        for key, result in zip(keys, json.loads(body)["results"]):
            if result["status"] in (200, 300):
                self.contexts[key] = result["context"]
                values[key] = max((one["value"] for one in result["siblings"]), key=number)
            elif result["status"] != 404:
                raise OSError(f"{key}: {result}")
        return values


class Etcd(Http):
    def put(self, key, value):
        self.call("POST", "/v3/kv/put", json.dumps({"key": encode(key), "value": encode(value)}))

    def get(self, keys):
        gets = [{"requestRange": {"key": encode(key)}} for key in keys]
        _, body = self.call("POST", "/v3/kv/txn", json.dumps({"success": gets}))
        found = [one["response_range"].get("kvs") for one in json.loads(body)["responses"]]
        return {key: decode(kvs[0]["value"]) for key, kvs in zip(keys, found) if kvs}


class LineConnection:
    """A connection that uses a line-based protocol."""

    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.file = self.socket.makefile("rb")

    def send(self, text):
        self.socket.sendall(text.encode())

    def line(self):
        line = self.file.readline().decode()
        if not line.endswith("\r\n") or line.startswith("-"):
            raise OSError(line or "the connection has ended")
        return line

    def block(self, length):
        return self.file.read(int(length) + 2)[:-2].decode()


class Redis(LineConnection):
    def __init__(self, port, password=None):
        super().__init__(port)
        if password:
            self.call(["AUTH", password])

    def call(self, *commands):
        for words in commands:
            self.send(f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words))
        lines = []
        for _ in commands:
            line = self.line()
            lines.append(self.block(line[1:]) if line[0] == "$" and line != "$-1\r\n" else None)
        return lines

    def put(self, key, value):
        self.call(["SET", key, value])

    def get(self, keys):
        values = self.call(*(["GET", key] for key in keys))
        return {key: value for key, value in zip(keys, values) if value is not None}


class Nats(LineConnection):
    """Each key is a subject of one stream, and its last message is its value."""

    def __init__(self, port):
        super().__init__(port)
        self.inbox = f"reply.{self.socket.getsockname()[1]}"
        self.send(f'CONNECT {{"verbose":false}}\r\nSUB {self.inbox}.* 1\r\n')
        stream = {"name": "power", "subjects": ["power.*"], "storage": "file"}
        self.call(("$JS.API.STREAM.CREATE.power", json.dumps(stream)))

    def call(self, *requests):
        for index, (subject, body) in enumerate(requests):
            self.send(f"PUB {subject} {self.inbox}.{index} {len(body)}\r\n{body}\r\n")
        responses = {}
        while len(responses) < len(requests):
            match self.line().split():
                case ["MSG", subject, _, length]:
                    responses[int(subject.split(".")[2])] = json.loads(self.block(length))
                case ["PING"]:
                    self.send("PONG\r\n")
        return [responses[index] for index in range(len(requests))]

    def put(self, key, value):
        [response] = self.call((f"power.{key}", value))
        if "seq" not in response:
            raise OSError(response)

    def get(self, keys):
        gets = [json.dumps({"last_by_subj": f"power.{key}"}) for key in keys]
        responses = self.call(*(("$JS.API.STREAM.MSG.GET.power", get) for get in gets))
        for response in responses:
            if "message" not in response and response["error"]["code"] != 404:
                raise OSError(response)
        return {key: decode(one["message"]["data"]) for key, one in zip(keys, responses) if "message" in one}


class Product:
    """A server with one data directory."""

    nodes = 1
    environment = None

    def __init__(self, name, program, package, connection, command, repair=None):
        self.name, self.program, self.package = name, program, package
        self.connection, self.command = connection, command
        self.repair = repair  # the command that its manual recommends if it does not start after a cut

    def version(self):
        text = subprocess.run([self.program, "--version"], capture_output=True, text=True).stdout
        return re.search(r"\d+\.\d+\.\d+", text)[0]

    def install(self, homes, scratch):
        """Prepares the empty directories before the first start."""

    def commands(self, homes):
        return [[self.program, *self.command(homes[0])]]

    def connect(self, node):
        return self.connection(PORT)

    def check_integrity(self):
        """Runs product-specific integrity checks after the last power cut."""


class Quorate(Product):
    """Three nodes, with the settings of `quorate dev`."""

    nodes = 3

    def __init__(self, name, connect):
        super().__init__(name, QUORATE, "Quorate, or set QUORATE to its path", connect, None)
        self.contexts = {}

    def install(self, homes, scratch):
        self.cluster = Cluster(work=scratch)
        self.cluster.dev("stop")
        self.environment = self.cluster.environment()
        for number, home in enumerate(homes, 1):
            made = self.cluster.home(number)
            shutil.rmtree(made / "data")
            (made / "node.joined").unlink()
            shutil.copytree(made, home, dirs_exist_ok=True)

    def commands(self, homes):
        return [[self.program, "serve", "--config", home / "node.toml"] for home in homes]

    def connect(self, node):
        return self.connection(self, node)

    def check_integrity(self):
        """Checks that all replicas converge without manual repair."""
        for line in ("cluster wait-converged --timeout 60s", "verify", "cluster status"):
            self.cluster.run(line, stdout=2)

    def over_http(self, node):
        return QuorateHttp(self.cluster.http_port(node + 1), self.cluster.token, self.contexts)

    def over_redis(self, node):
        return Redis(self.cluster.redis_port(node + 1), self.cluster.token)


def redis(name, *options):
    def command(home):
        return ["--port", PORT, "--dir", home, *options]

    def repair(home):
        return ["redis-check-aof", "--fix", home / "appendonlydir/appendonly.aof.manifest"]

    return Product(f"Redis, {name}", "redis-server", "redis-server", Redis, command, repair)


def etcd(home):
    client, peer = f"http://127.0.0.1:{PORT}", f"http://127.0.0.1:{PORT + 1}"
    words = ["--data-dir", home / "etcd", "--initial-cluster", f"default={peer}"]
    words += ["--listen-client-urls", client, "--advertise-client-urls", client]
    return [*words, "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]


def nats(home):
    return ["--addr", "127.0.0.1", "--port", PORT, "--jetstream", "--store_dir", home]


PRODUCTS = {
    "quorate": Quorate("Quorate", Quorate.over_http),
    "quorate-strong": Quorate("Quorate, strong bucket", Quorate.over_redis),
    "etcd": Product("etcd", "etcd", "etcd-server", Etcd, etcd),
    "redis-always": redis("`appendfsync always`", "--appendonly", "yes", "--appendfsync", "always"),
    "redis-everysec": redis("`appendfsync everysec`", "--appendonly", "yes", "--appendfsync", "everysec"),
    "redis": redis("default"),
    "nats": Product("NATS JetStream", "nats-server", "nats-server", Nats, nats),
}
