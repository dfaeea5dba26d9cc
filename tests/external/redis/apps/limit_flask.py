"""Flask-Limiter: five calls an hour, over two servers, with a fixed window and with a moving one."""

from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address
from kit import NAME, URL, check, midway


def start(strategy):
    app = Flask(__name__)
    options = {"storage_uri": URL, "strategy": strategy, "key_prefix": NAME + strategy}
    Limiter(get_remote_address, app=app, default_limits=["5 per hour"], **options)
    app.add_url_rule("/", "page", lambda: "")
    return app.test_client()


def call(servers):
    return [servers[turn % 2].get("/").status_code for turn in range(3)]


windows = {strategy: [start(strategy), start(strategy)] for strategy in ("fixed-window", "moving-window")}
for strategy, servers in windows.items():
    check(f"{strategy}: three pass", call(servers), [200, 200, 200])
midway()
for strategy, servers in windows.items():
    check(f"{strategy}: the sixth is rejected", call(servers), [200, 200, 429])
