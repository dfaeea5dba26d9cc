"""Huey: three jobs, and one for a second later."""

from huey import RedisHuey
from kit import NAME, WAIT_MAX, URL, check, midway, worker

huey = RedisHuey(NAME, url=URL)


@huey.task()
def add(a, b):
    return a + b


if __name__ == "__main__":
    from queue_huey import add  # under the name that the worker knows

    with worker("huey.bin.huey_consumer", "queue_huey.huey"):
        jobs = [add(number, 1) for number in range(3)]
        check("results", [job.get(blocking=True, timeout=WAIT_MAX) for job in jobs], [1, 2, 3])
        midway()
        check("the next job", add(2, 2).get(blocking=True, timeout=WAIT_MAX), 4)
        check("a later job", add.schedule((3, 1), delay=1).get(blocking=True, timeout=WAIT_MAX), 4)
