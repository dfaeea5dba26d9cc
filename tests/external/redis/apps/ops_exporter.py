"""Prometheus's exporter reports the server as up, with the metrics that dashboards and alerts need."""

import os
import socket
import subprocess
import urllib.request

import redis
from kit import NAME, URL, check, midway, until

REQUIRED = "up uptime_in_seconds connected_clients memory_used_bytes commands_processed_total".split()


def scrape():
    text = urllib.request.urlopen("http://%s:%d/metrics" % address).read().decode()
    metrics = dict(line.rsplit(" ", 1) for line in text.splitlines())
    check("missing", [name for name in REQUIRED if f"redis_{name}" not in metrics], [])
    # A node that has just started may have an uptime of 0.
    zero = {name for name in REQUIRED if float(metrics[f"redis_{name}"]) == 0}
    check("zero", zero - {"uptime_in_seconds"}, set())


redis.from_url(URL).set(NAME, 1, ex=3600)
with socket.create_server(("127.0.0.1", 0)) as free:
    address = free.getsockname()
command = ["prometheus-redis-exporter", "-web.listen-address", "%s:%d" % address]
exporter = subprocess.Popen(command, env=os.environ | {"REDIS_ADDR": URL})
try:
    until(lambda: socket.socket().connect_ex(address) == 0)
    scrape()
    midway()
    scrape()
finally:
    exporter.terminate()
