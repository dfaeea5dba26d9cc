"""An HTTP client that records each attempt of a write.

The libraries hide their retries and stay with one healthy node. The checker needs to see the retries, and the load
must reach both sides of a network partition.
"""

import http.client
import json
import os
import time
import uuid
from dataclasses import dataclass
from urllib.parse import urlencode

NODE_TIMEOUT = 3
AVOID_SECONDS = 5
ATTEMPTS_MAX = 3
# The share of acknowledged writes that are retried anyway, as if their response had been lost.
LOST_RESPONSES = 0.03


@dataclass(slots=True)
class Attempt:
    node: str
    began: float
    ended: float
    outcome: str
    """`ok`, or an error code. A request without a response has an `unknown_outcome`."""

    @property
    def may_be_applied(self):
        return self.outcome in ("ok", "unknown_outcome")


def new_op_id(now):
    """Returns a version 8 UUID, as the libraries make them, for the first write of a new writer."""
    writer = int.from_bytes(os.urandom(8)) << 16 & ~(0xF << 76 | 0x3 << 62)
    return str(uuid.UUID(int=int(now * 1000) << 80 | 0x8 << 76 | 0x2 << 62 | writer))


class Client:
    """Belongs to one thread."""

    def __init__(self, cluster, rng):
        self.cluster, self.rng = cluster, rng
        self.connections, self.avoided_until = {}, {}

    def unresponsive(self):
        return {node for node, until in self.avoided_until.items() if until > time.time()}

    def choose_node(self, other_than=None):
        nodes = [node for node in self.cluster.members if node != other_than]
        return self.rng.choice([node for node in nodes if node not in self.unresponsive()] or nodes)

    def request(self, node, method, path, query, headers=None, body=None):
        """Returns the outcome and the response's JSON."""
        connection = self.connections.pop(node, None) or self.cluster.connect(node, NODE_TIMEOUT + 1)
        headers = {"Authorization": f"Bearer {self.cluster.token}", "Accept": "application/json", **(headers or {})}
        try:
            connection.request(method, f"{path}?{urlencode(query | {'timeout': f'{NODE_TIMEOUT}s'})}", body, headers)
            response = json.loads(connection.getresponse().read())
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            self.avoided_until[node] = time.time() + AVOID_SECONDS
            return "unreachable" if isinstance(error, ConnectionRefusedError) else "unknown_outcome", None
        self.connections[node] = connection
        return response["error"]["code"] if "error" in response else "ok", response

    def get(self, node, path, **query):
        """Returns None if the read fails."""
        outcome, response = self.request(node, "GET", path, query)
        return response if outcome == "ok" else None

    def write(self, node, path, query, headers, body):
        """Sends a write, retries it through other nodes if its outcome is unknown, and returns the attempts."""
        attempts, began = [], time.time()
        headers = headers | {"X-Quorate-Op-Id": new_op_id(began)}
        while True:
            outcome, _ = self.request(node, "POST", path, query, headers, body)
            attempts.append(Attempt(node, began, time.time(), outcome))
            needs_retry = self.rng.random() < LOST_RESPONSES if outcome == "ok" else attempts[0].may_be_applied
            if not needs_retry or len(attempts) == ATTEMPTS_MAX:
                return attempts
            node, query, began = self.choose_node(other_than=node), query | {"retry": "true"}, time.time()
