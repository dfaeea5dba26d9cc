"""Operations on buckets and indexes. Changes need a token with the role `admin`."""

import json
from typing import Literal, TypedDict, Unpack

from ._arguments import Ttl, millis
from ._call import Request, call
from ._cluster import Cluster
from ._http import Reply
from ._results import Json
from ._steps import Steps


class Settings(TypedDict, total=False):
    mode: Literal["siblings", "document", "lww", "counter", "strong"]
    sorted: bool
    n: int
    placement: str
    r: int
    w: int
    pr: int
    pw: int
    sloppy: bool
    value_bytes_max: int
    siblings_warn: int
    siblings_max: int


def buckets(cluster: Cluster) -> Steps[list[Json]]:
    """Returns the name and the settings of each bucket."""
    return call(cluster, Request("GET", "/v1/buckets"), lambda body, _: list(body["buckets"]))


def get_bucket(cluster: Cluster, name: str) -> Steps[Json]:
    """Returns the settings of a bucket."""
    return call(cluster, Request("GET", f"/v1/buckets/{name}"), _parse_bucket)


def put_bucket(
    cluster: Cluster,
    name: str,
    *,
    ttl: Ttl | None = None,
    feed: float | None = None,
    **settings: Unpack[Settings],
) -> Steps[Json]:
    """Creates a bucket, or changes the given settings. `feed` is how long changes are kept, in seconds."""
    given = {"ttl_ms": ttl, "feed_ms": feed}
    times = {field: millis(seconds) for field, seconds in given.items() if seconds is not None}
    return call(cluster, _put(f"/v1/buckets/{name}", {**settings, **times}), _parse_bucket)


def drop_bucket(cluster: Cluster, name: str) -> Steps[None]:
    """Drops a bucket with all its keys."""
    return call(cluster, Request("DELETE", f"/v1/buckets/{name}"), _expect_success)


def put_index(cluster: Cluster, bucket: str, name: str, pointer: str, *, number: bool = False) -> Steps[None]:
    """Creates an index on a field of JSON values, such as "/email". Nodes build it in the background."""
    body = {"pointer": pointer, "kind": "number" if number else "text"}
    return call(cluster, _put(f"/v1/buckets/{bucket}/indexes/{name}", body), _expect_success)


def drop_index(cluster: Cluster, bucket: str, name: str) -> Steps[None]:
    """Drops an index."""
    return call(cluster, Request("DELETE", f"/v1/buckets/{bucket}/indexes/{name}"), _expect_success)


def _put(path: str, body: Json) -> Request:
    return Request("PUT", path, headers={"Content-Type": "application/json"}, body=json.dumps(body).encode())


def _parse_bucket(body: Json, _: Reply) -> Json:
    if "mode" not in body:
        raise ValueError("no bucket")
    return body


def _expect_success(_: Json, reply: Reply) -> None:
    if not 200 <= reply.status < 300:
        raise ValueError("no success")
