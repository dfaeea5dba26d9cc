"""Powertools for AWS Lambda: of four processes with the same order, one charges."""

import os
import time
from functools import partial
from types import SimpleNamespace

from aws_lambda_powertools.utilities.idempotency import idempotent
from aws_lambda_powertools.utilities.idempotency.exceptions import IdempotencyAlreadyInProgressError
from aws_lambda_powertools.utilities.idempotency.persistence.cache import CachePersistenceLayer
from kit import NAME, URL, check, midway, in_parallel


@idempotent(persistence_store=CachePersistenceLayer(url=URL))
def charge(event, context):
    time.sleep(0.3)
    return {"by": os.getpid()}


def call(order):
    context = SimpleNamespace(get_remaining_time_in_millis=lambda: 60_000)
    while True:
        try:
            return charge({"order": order}, context)["by"]
        except IdempotencyAlreadyInProgressError:
            time.sleep(0.1)


charged = in_parallel(4, partial(call, NAME))
check("charges", len(set(charged)), 1)
midway()
check("the stored result", call(NAME), charged[0])
check("charges of another order", len(set(in_parallel(4, partial(call, f"{NAME}-2")))), 1)
