"""Runs the applications in `apps`: on a healthy cluster, and again while a node is killed.

usage: apps.py WORD      runs those that have the word in the name of their file

Each application uses a library as in its quick-start guide, and checks the results. Halfway through, with
its connections open and its state stored, it prints `midway` and waits until its input ends.
"""

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import table
from launcher import Cluster
from programs import Program, version


class App(NamedTuple):
    file: str
    title: str
    package: str
    purpose: str
    in_order: bool = False  # it sends MULTI on several keys


APPS = [
    App("lock_redis_py.py", "redis-py's `Lock`", "pypi:redis", "lock"),
    App("lock_redlock.cjs", "Redlock", "npm:redlock", "lock"),
    App("limit_express.cjs", "express-rate-limit", "npm:express-rate-limit", "rate limit"),
    App("limit_flexible.cjs", "rate-limiter-flexible", "npm:rate-limiter-flexible", "rate limit"),
    App("limit_flask.py", "Flask-Limiter", "pypi:Flask-Limiter", "rate limit"),
    App("cache_django.py", "Django's Redis cache", "pypi:Django", "cache", in_order=True),
    App("cache_django_redis.py", "django-redis", "pypi:django-redis", "cache", in_order=True),
    App("cache_flask.py", "Flask-Caching", "pypi:Flask-Caching", "cache"),
    App("cache_cachelib.py", "cachelib", "pypi:cachelib", "cache"),
    App("cache_dogpile.py", "dogpile.cache", "pypi:dogpile.cache", "cache", in_order=True),
    App("cache_manager.cjs", "cache-manager with Keyv", "npm:cache-manager", "cache", in_order=True),
    App("session_express.cjs", "express-session with connect-redis", "npm:connect-redis", "sessions"),
    App("session_flask.py", "Flask-Session", "pypi:Flask-Session", "sessions"),
    App("session_php.php", "PHP with phpredis", "php:redis", "sessions"),
    App("flags_launchdarkly.py", "LaunchDarkly", "pypi:launchdarkly-server-sdk", "flags", in_order=True),
    App("fanout_socket_io.cjs", "Socket.IO's Redis adapter", "npm:@socket.io/redis-adapter", "fan-out"),
    App("fanout_channels.py", "Django Channels, with its pub/sub layer", "pypi:channels-redis", "fan-out"),
    App("queue_huey.py", "Huey", "pypi:huey", "job queue"),
    App("queue_celery_results.py", "Celery's result backend", "pypi:celery", "job results", in_order=True),
    App("idempotency_powertools.py", "Powertools for AWS Lambda", "pypi:aws-lambda-powertools", "idempotency"),
    App("llm_langchain.py", "LangChain", "pypi:langchain-community", "chat history"),
    App("board_ioredis.cjs", "ioredis", "npm:ioredis", "leaderboard"),
    App("ops_cli_pipe.py", "`redis-cli --pipe`", "program:redis-cli", "bulk load"),
    App("ops_exporter.py", "Prometheus's Redis exporter", "program:prometheus-redis-exporter", "monitoring"),
]
CONCURRENCY = 3


def check_exit(app, program, when):
    passed = program.succeeds()
    if not passed:
        program.report_failure(f"{app.file}, {when}")
    return passed


def on_healthy_cluster(apps, url):
    """Returns the applications that work."""

    def works(app):
        with Program(f"apps/{app.file}", url) as program:
            program.process.stdin.close()
            return check_exit(app, program, "on a healthy cluster")

    with ThreadPoolExecutor(CONCURRENCY) as pool:
        return {app for app, passed in zip(apps, pool.map(works, apps)) if passed}


def while_node_is_killed(apps, cluster):
    """Returns the applications that work. The killed node is not the one in their URL."""
    with contextlib.ExitStack() as running, ThreadPoolExecutor(CONCURRENCY) as pool:

        def start(app):
            program = running.enter_context(Program(f"apps/{app.file}", cluster.redis_url()))
            if not program.wait_for_output(lambda lines: "midway" in lines):
                program.report_failure(f"{app.file}, before the node was killed")
                return None
            return program

        waiting = {app: program for app, program in zip(apps, pool.map(start, apps)) if program}
        cluster.dev("node", "kill", "n2")
        # Resume all applications together, before the other nodes detect the failure.
        for program in waiting.values():
            program.process.stdin.close()
        return {app for app, program in waiting.items() if check_exit(app, program, "after the kill")}


def main(word):
    apps = [app for app in APPS if word in app.file]
    if not apps:
        sys.exit(f'No application has "{word}" in the name of its file.')
    # The first cluster has the default settings, to prove that its applications need no others.
    with Cluster() as cluster:
        healthy = on_healthy_cluster([app for app in apps if not app.in_order], cluster.redis_url())
    with Cluster("--redis-multi in-order") as cluster:
        healthy |= on_healthy_cluster([app for app in apps if app.in_order], cluster.redis_url())
        survivors = while_node_is_killed([app for app in apps if app in healthy], cluster)
    for app in apps:
        setting = '`"in-order"`' if app.in_order else "any"
        verdicts = table.verdict(app in healthy), table.verdict(app in survivors)
        table.add("applications", app.title, version(app.package), app.purpose, setting, *verdicts)
    print(f"{len(survivors)} of {len(apps)} applications work")
    sys.exit(len(survivors) < len(apps))


main(sys.argv[1])
