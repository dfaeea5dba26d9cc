"""Django's own Redis cache."""

from django.conf import settings
from django.core.cache import cache
from kit import NAME, URL, check, midway, in_parallel

backend = "django.core.cache.backends.redis.RedisCache"
settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": URL, "KEY_PREFIX": NAME}})


def count():
    for _ in range(25):
        cache.incr("visits")


cache.set("user", {"name": "a"}, 3600)
check("read back", cache.get("user"), {"name": "a"})
check("add keeps what is there", cache.add("user", 1), False)
cache.set("visits", 0, 3600)
midway()
check("still there", cache.get("user"), {"name": "a"})
in_parallel(4, count)
check("4 x 25 increments", cache.get("visits"), 100)
cache.set_many({"a": 1, "b": 2})
check("after set_many", cache.get_many(["a", "b"]), {"a": 1, "b": 2})
cache.delete_many(["a", "b"])
check("after delete_many", cache.get_many(["a", "b"]), {})
