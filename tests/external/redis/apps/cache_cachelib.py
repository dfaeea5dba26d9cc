"""cachelib: values, expiry, counters, and the calls on several keys."""

import redis
from cachelib import RedisCache
from kit import NAME, URL, check, midway, until

cache = RedisCache(redis.from_url(URL), key_prefix=NAME, default_timeout=3600)

cache.set("user", {"name": "a"})
check("add keeps what is there", cache.add("user", 1), False)
check("add stores what is new", cache.add("brief", 1, timeout=1), True)
check("counted up", cache.inc("visits", 5), 5)
midway()
check("read back", cache.get("user"), {"name": "a"})
check("counted down", cache.dec("visits"), 4)
check("expired", until(lambda: not cache.has("brief")), True)
cache.set_many({"a": 1, "b": [2]})
check("after set_many", cache.get_many("a", "b", "c"), [1, [2], None])
cache.clear()
check("after clear", cache.get_many("a", "b", "user"), [None, None, None])
