"""Loading in bulk with `redis-cli --pipe`."""

import subprocess

import redis
from kit import NAME, URL, check, midway


def bulk_load(numbers):
    commands = "".join(f"SET {NAME}:{number} {number}\r\n" for number in numbers)
    url = URL.replace("://:", "://default:")  # redis-cli sends an empty user name as it is
    subprocess.run(["redis-cli", "-u", url, "--pipe"], input=commands.encode(), check=True)


bulk_load(range(250))
midway()
bulk_load(range(250, 500))
found = redis.from_url(URL).mget([f"{NAME}:{number}" for number in range(500)])
check("keys loaded", sum(value == b"%d" % number for number, value in enumerate(found)), 500)
