"""Runs the caches of Django, django-redis and cachelib on a node, and counts what passes."""

import os
import sys
import time
import unittest
from importlib.metadata import version

import cachelib
import redis
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

from table import row

URL = os.environ["QUORATE_REDIS"]


class Client(redis.Redis):
    """Sends pipelines without transactions, which could change only one key."""

    def pipeline(self, transaction=False, shard_hint=None):
        return super().pipeline(transaction, shard_hint)


class Django(unittest.TestCase):
    """Django's own Redis cache"""

    name = "default"

    def setUp(self):
        settings.SESSION_CACHE_ALIAS = self.name
        self.cache = caches[self.name]
        self.cache.clear()

    def test_values(self):
        self.cache.set("user", {"name": "ada"})
        self.assertEqual(self.cache.get("user"), {"name": "ada"})
        self.assertFalse(self.cache.add("user", 1))
        self.assertTrue(self.cache.add("other", 1))
        self.assertTrue(self.cache.delete("other"))
        self.assertNotIn("other", self.cache)

    def test_counts(self):
        self.cache.set("visits", 1)
        self.assertEqual(self.cache.incr("visits", 4), 5)
        self.assertEqual(self.cache.decr("visits"), 4)

    def test_expiry(self):
        self.cache.set("brief", 1, timeout=60)
        self.assertTrue(self.cache.touch("brief", 1))
        time.sleep(1.5)
        self.assertIsNone(self.cache.get("brief"))

    def test_sessions(self):
        session = SessionStore()
        session["user"] = "ada"
        session.save()
        again = SessionStore(session.session_key)
        self.assertEqual(again["user"], "ada")
        again.flush()
        self.assertFalse(again.exists(session.session_key))

    def test_many(self):
        """Sets them in one transaction, which is refused."""
        with self.assertRaisesRegex(redis.ResponseError, "only one key changes"):
            self.cache.set_many({"a": 1, "b": 2})


class DjangoRedis(Django):
    """django-redis"""

    name = "other"

    def test_many(self):
        self.cache.set_many({"a": 1, "b": [2]})
        self.assertEqual(self.cache.get_many(["a", "b", "c"]), {"a": 1, "b": [2]})
        self.assertEqual(self.cache.delete_many(["a", "b", "c"]), 2)

    def test_ttl(self):
        self.cache.set("brief", 1, timeout=60)
        self.assertIn(self.cache.ttl("brief"), range(30, 61))
        self.cache.persist("brief")
        self.assertIsNone(self.cache.ttl("brief"))

    def test_patterns(self):
        self.cache.set_many({f"page:{number}": number for number in range(30)} | {"user": 1})
        self.assertEqual(len(self.cache.keys("page:*")), 30)
        self.assertEqual(set(self.cache.iter_keys("page:*")), set(self.cache.keys("page:*")))
        self.assertEqual(self.cache.delete_pattern("page:*"), 30)
        self.assertEqual(self.cache.keys("*"), ["user"])

    def test_locks(self):
        """Scripts release them, so these last until they expire."""
        lock = self.cache.lock("lock", timeout=60)
        self.assertTrue(lock.acquire())
        with self.assertRaisesRegex(redis.ResponseError, "unknown command 'EVALSHA'"):
            lock.release()


class Cachelib(unittest.TestCase):
    """cachelib"""

    def setUp(self):
        client = redis.Redis.from_url(f"{URL}/3")
        self.cache = cachelib.RedisCache(client, key_prefix="cache:")
        self.cache.clear()

    def test_values(self):
        self.assertTrue(self.cache.set("user", {"name": "ada"}))
        self.assertEqual(self.cache.get("user"), {"name": "ada"})
        self.assertFalse(self.cache.add("user", 1))
        self.assertTrue(self.cache.add("brief", 1, timeout=1))
        time.sleep(1.5)
        self.assertFalse(self.cache.has("brief"))
        self.assertTrue(self.cache.delete("user"))

    def test_counts(self):
        self.assertEqual(self.cache.inc("visits", 5), 5)
        self.assertEqual(self.cache.dec("visits"), 4)

    def test_many(self):
        self.assertEqual(self.cache.set_many({"a": 1, "b": [2], "c": 3}), ["a", "b", "c"])
        self.assertEqual(self.cache.get_many("a", "d"), [1, None])
        self.assertEqual(self.cache.get_dict("a", "b"), {"a": 1, "b": [2]})
        self.assertEqual(self.cache.delete_many("a"), ["a"])
        self.assertEqual(self.cache.unlink("b"), ["b"])
        self.assertTrue(self.cache.clear())
        self.assertFalse(self.cache.has("c"))


def run(case, package):
    """Returns whether no test has failed."""
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromTestCase(case).run(result)
    failed = result.failures + result.errors
    for _, trace in failed:
        print(trace)
    row(case.__doc__, version(package), result.testsRun - len(failed), len(failed))
    return not failed


if __name__ == "__main__":
    own = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"{URL}/1"}
    other = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{URL}/2"}
    other["OPTIONS"] = {"REDIS_CLIENT_CLASS": "__main__.Client"}
    settings.configure(CACHES={"default": own, "other": other})
    sys.exit(not all([run(Django, "django"), run(DjangoRedis, "django-redis"), run(Cachelib, "cachelib")]))
