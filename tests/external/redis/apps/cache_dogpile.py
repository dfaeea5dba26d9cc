"""dogpile.cache with its distributed lock: of four processes that miss a value, one computes it."""

import os
import time

from dogpile.cache import make_region
from kit import NAME, URL, check, midway, in_parallel

arguments = {"url": URL, "redis_expiration_time": 3600, "distributed_lock": True, "thread_local_lock": False}
region = make_region(key_mangler=lambda key: NAME + key).configure("dogpile.cache.redis", arguments=arguments)


@region.cache_on_arguments()
def report():
    time.sleep(0.3)
    return os.getpid()


def call():
    return report()


first = in_parallel(4, call)
check("computations", len(set(first)), 1)
midway()
check("still cached", report(), first[0])
report.invalidate()
check("new computations", len(set(in_parallel(4, call)) - set(first)), 1)
region.set_multi({"a": 1, "b": 2})
check("after set_multi", region.get_multi(["a", "b"]), [1, 2])
