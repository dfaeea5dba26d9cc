"""Documents as Python values. The conformance suite covers the behaviour common to all libraries."""

import math
import time
from copy import deepcopy
from decimal import Decimal
from typing import Any

import pytest

from harness import wait_until
from quorate_client import Client, Entry, InvalidArgument, _keys

PI = "3.14159265358979323846264338"


@pytest.mark.parametrize("bucket", ["documents", "strong"])
def test_edit_keeps_number_precision(db: Client, key: str, bucket: str) -> None:
    numbers = f"0.1,{PI},1E+400,{'9' * 5000}"
    db.put(bucket, key, f'{{"a":[{numbers}],"b":1,"c":{{"d":1.10,"e":1}},"z":null}}')

    def change(document: dict[str, Any]) -> None:
        assert document["a"][:2] == [0.1, Decimal(PI)]
        document["a"].append(2**64)
        document["b"] = True
        del document["c"]["e"]

    db.edit(bucket, key, change)
    expected = f'{{"a":[{numbers},{2**64}],"b":true,"c":{{"d":1.10}},"z":null}}'
    assert db.get(bucket, key).value == expected.encode()


@pytest.mark.parametrize("bucket", ["documents", "strong"])
def test_edit_preserves_nulls_and_number_formatting(db: Client, key: str, bucket: str) -> None:
    numbers = "1.10,1e2,-0,1e400,1e99999999999999999999"
    db.put(bucket, key, f'{{"a":{{"x":null,"y":1.50}},"n":[{numbers}],"z":1.50}}')
    db.edit(bucket, key, lambda it: it.update(b=it.pop("a")))
    db.edit(bucket, key, lambda it: it.update(n=[None, *deepcopy(it["n"])]))
    db.edit(bucket, key, lambda it: it.update(z=it["z"] + 1))
    stored = (db.get(bucket, key).value or b"").decode()
    assert all(it in stored for it in ('"b":{"x":null,"y":1.50}', f'"n":[null,{numbers}]', '"z":2.5'))


def test_put_keeps_text_of_fields_that_were_read(db: Client, key: str) -> None:
    rest = f'"b":1.10,"c":"\\u00e9","d":[1e2,{PI}],"e":1e99999999999999999999'
    db.put("documents", key, f'{{"a":1,"also":1.0e0,{rest}}}')
    got = db.get("documents", key)
    document = got.document or {}
    with pytest.raises(TypeError):
        document["e"] + 1
    db.patch("documents", key, {"also": 2})
    db.put("documents", key, document | {"a": 2}, context=got.context)
    after = db.get("documents", key)
    assert (after.value, after.conflicts) == (f'{{"a":2,"also":2,{rest}}}'.encode(), {})


@pytest.mark.parametrize("bucket", ["documents", "strong"])
def test_empty_edit_leaves_document_missing(db: Client, key: str, bucket: str) -> None:
    db.edit(bucket, key, lambda _: None, ttl=60)
    assert not db.get(bucket, key)
    db.put(bucket, key, {"a": 1})
    db.delete(bucket, key)
    db.edit(bucket, key, lambda it: it.pop("a", None))
    assert not db.get(bucket, key)
    db.put(bucket, key, {"a": 1}, ttl=0.001)
    wait_until(lambda: not db.get(bucket, key))
    db.edit(bucket, key, lambda _: None)
    db.edit(bucket, key, lambda it: it.update(b=1))
    got = db.get(bucket, key)
    assert (got.document, got.siblings[0].expires_at) == ({"b": 1}, None)


def test_delete_leaves_no_fragment_of_edit_after_its_read(
    db: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_delete = _keys.limit_delete

    def edit_first(*args: Any) -> Any:
        db.edit("documents", key, lambda it: it.update(a=2))
        time.sleep(1)  # A late delete keeps newer fields, and the client's estimate of the time may lag.
        return limit_delete(*args)

    db.put("documents", key, {"a": 1, "b": 1})
    monkeypatch.setattr(_keys, "limit_delete", edit_first)
    db.delete("documents", key)
    assert not db.get("documents", key)


def test_large_document_edit_retries_after_concurrent_field_change(db: Client, key: str) -> None:
    fields = {f"f{number}": 0 for number in range(200)}
    db.patch("documents", key, fields)
    seen = []

    def change(document: dict[str, Any]) -> None:
        seen.append(document["f0"])
        if len(seen) == 1:
            db.patch("documents", key, {"f0": 1, "f1": 1}, w=3)
        document["f0"] = None

    db.edit("documents", key, change)
    assert seen == [0, 1]
    assert db.get("documents", key).document == {**fields, "f0": None, "f1": 1}


def test_conflicts_keep_number_precision(db: Client, key: str) -> None:
    db.patch_many("documents", {key: {"n": Decimal(PI)}})
    db.patch("documents", key, '{"n":{}}', context=None)
    assert db.get("documents", key).conflicts == {"/n": [Decimal(PI)]}


def test_truncated_responses_report_omitted_conflicts_and_values(db: Client, key: str) -> None:
    for value in (1, 2):
        db.patch("documents", key, {"~" * 1000: {str(n): value for n in range(200)}}, context=None, w=3)
    got = db.get("documents", key)
    assert (len(got.conflicts), got.omitted_conflicts) == (130, 70)

    keys = [f"{key}{n}" for n in range(4)]
    for name in keys:
        db.put("default", name, b"\x01" * 1_000_000, w=3, timeout=60)  # JSON escaping makes this 6 MB.
    results = db.put_many("default", dict.fromkeys(keys, "v"), timeout=60)
    assert any(it.values_omitted for it in results)


def test_patch_rejects_non_json_values_with_their_path(db: Client, key: str) -> None:
    circular: list[object] = []
    circular.append(circular)
    for value in [math.nan, math.inf, Decimal("NaN"), b"x", {1}, {1: 2}, circular]:
        with pytest.raises(InvalidArgument, match="/a/b"):
            db.patch("documents", key, {"a": {"b": value}})
    with pytest.raises(InvalidArgument):
        db.patch_many("documents", [Entry(key)])
    with pytest.raises(InvalidArgument, match="in place"):
        db.edit("documents", key, lambda document: document | {"a": 1})
    with pytest.raises(InvalidArgument, match="in place"):
        db.edit("documents", key, lambda document: document.update(b=1) or document | {"a": 1})
    assert db.get("documents", key).document is None
    db.put("documents", key, '{"list":[{"a":1}],"b":{}}')
    db.edit("documents", key, lambda document: document["list"].pop())
    db.edit("documents", key, lambda document: document.pop("b"))
    assert db.get("documents", key).document == {"list": []}
    db.put("strong", key, "[]")
    with pytest.raises(InvalidArgument, match="JSON object"):
        db.edit("strong", key, dict.clear)


@pytest.mark.parametrize("bucket", ["documents", "strong"])
def test_put_stores_dict_as_json(db: Client, key: str, bucket: str) -> None:
    document = {"pi": Decimal(PI), "none": None}
    db.put(bucket, key, document)
    got = db.get(bucket, key)
    assert (got.document, got.siblings[0].content_type) == (document, "application/json")
