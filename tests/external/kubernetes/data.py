"""An application that uses the cluster through its Service, and remembers what the cluster must contain."""

import contextlib
import http.client
import itertools
import secrets
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

SERVICE = "orders.db.svc"
READERS = 8


class Application:
    def __init__(self, token):
        self.headers = {"Authorization": f"Bearer {token}"}
        self.tls = ssl.create_default_context(cafile="cluster/ca/ca.pem")
        self.numbers = itertools.count()
        self.expected = {}  # None stands for a deleted key

    def connect(self):
        return contextlib.closing(http.client.HTTPSConnection(SERVICE, 8400, context=self.tls, timeout=120))

    def request(self, connection, method, key, body=None, r=2):
        """Sends a request once, with majority quorums. Returns the body, or None if the key does not exist."""
        quorum = f"r={r}" if method == "GET" else "w=2"
        connection.request(method, f"/kv/default/{key}?timeout=60s&{quorum}", body, self.headers)
        response = connection.getresponse()
        body = response.read()
        if (method, response.status) == ("GET", 404):
            return None
        assert response.status // 100 == 2, f"{method} {key}: {response.status} {body}"
        return body

    def write(self, connection):
        """Writes a new key and reads it back. Every fifth key is deleted in between."""
        number = next(self.numbers)
        key, value = f"key-{number}", secrets.token_bytes(1000)
        self.request(connection, "PUT", key, value)
        if number % 5 == 0:
            self.request(connection, "DELETE", key)
            value = None
        self.expected[key] = value
        assert self.request(connection, "GET", key) == value, f"{key} differs after its write"

    def load(self, count):
        with self.connect() as connection:
            for _ in range(count):
                self.write(connection)

    def verify(self):
        """Reads all three replicas of every key."""

        def read(items):
            with self.connect() as connection:
                for key, value in items:
                    assert self.request(connection, "GET", key, r=3) == value, f"{key} differs"

        items = list(self.expected.items())
        with ThreadPoolExecutor() as pool:
            list(pool.map(read, [items[first::READERS] for first in range(READERS)]))
        deleted = list(self.expected.values()).count(None)
        print(f"   {len(self.expected) - deleted} values are intact, and {deleted} deleted keys are absent")

    @contextlib.contextmanager
    def running(self):
        """Writes and reads in the background, over a new connection each time. No request may fail."""
        stop = threading.Event()
        before = len(self.expected)

        def work():
            while not stop.wait(3):
                with self.connect() as connection:
                    self.write(connection)

        with ThreadPoolExecutor() as pool:
            worker = pool.submit(work)
            try:
                yield
            finally:
                stop.set()
            worker.result()
        assert len(self.expected) > before
        print(f"   meanwhile, {len(self.expected) - before} keys were written and read without a failure")
