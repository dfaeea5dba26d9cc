"""Flask-Caching: a memoized function, its invalidation, and the calls on several keys."""

from flask import Flask
from flask_caching import Cache
from kit import NAME, URL, check, midway

config = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL, "CACHE_KEY_PREFIX": NAME}
app = Flask(__name__)
cache = Cache(app, config=config)
calls = []


@cache.memoize(3600)
def square(number):
    calls.append(number)
    return number * number


with app.app_context():
    check("computed once", (square(7), square(7), len(calls)), (49, 49, 1))
    midway()
    check("still cached", (square(7), len(calls)), (49, 1))
    cache.delete_memoized(square)
    check("computed again", (square(7), len(calls)), (49, 2))
    cache.set_many({"a": 1, "b": 2})
    check("after set_many", cache.get_many("a", "b"), [1, 2])
    cache.delete_many("a", "b")
    check("after delete_many", cache.get_many("a", "b"), [None, None])
