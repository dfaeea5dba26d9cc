"""Celery with Redis only for its results, as beside RabbitMQ. Here the broker is a directory."""

import os

from celery import Celery
from kit import WAIT_MAX, URL, check, midway, worker

app = Celery("queue_celery_results", broker="filesystem://", backend=URL)
os.makedirs("jobs", exist_ok=True)
app.conf.broker_transport_options = {"data_folder_in": "jobs", "data_folder_out": "jobs"}


@app.task
def add(a, b):
    return a + b


if __name__ == "__main__":
    with worker("celery", "-A", "queue_celery_results", "worker", "--pool", "solo"):
        jobs = [add.delay(number, 1) for number in range(3)]
        check("results", [job.get(timeout=WAIT_MAX) for job in jobs], [1, 2, 3])
        midway()
        check("a stored result", app.AsyncResult(jobs[0].id).get(timeout=WAIT_MAX), 1)
        check("a later result", add.delay(3, 1).get(timeout=WAIT_MAX), 4)
