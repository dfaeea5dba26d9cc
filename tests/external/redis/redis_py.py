"""A pytest plugin for redis-py's tests: skips those that use features that Quorate explicitly rejects."""

import pytest
import redis

from table import unsupported_reason, row

# The tests need these INFO fields to detect the server type.
info = redis.Redis.info
redis.Redis.info = lambda *args, **more: {"arch_bits": 64, "cluster_enabled": 0} | info(*args, **more)


def pytest_runtest_setup(item):
    if item.name == "test_readonly_invalid_cluster_state":
        pytest.skip("a node accepts READONLY, because clients for Redis Cluster send it")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    report = (yield).get_result()
    if why := call.excinfo and unsupported_reason(str(call.excinfo.value)):
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 0, why)
        report.why = why


def pytest_terminal_summary(terminalreporter):
    kinds = ("passed", "failed", "error", "skipped", "deselected")
    passed, failed, broken, skipped, left = (terminalreporter.stats.get(kind, []) for kind in kinds)
    reasons = [getattr(report, "why", "for other servers") for report in skipped] + ["inside of Redis"] * len(left)
    row("redis-py: commands", redis.__version__, len(passed), len(failed + broken), reasons)
