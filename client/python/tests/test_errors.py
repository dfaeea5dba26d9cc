"""The parts of a node's error: cause, problem and advice."""

from quorate_client._call import Request
from quorate_client._responses import parse_error


def test_unknown_outcome_quotes_last_error_without_its_outcome() -> None:
    fields = {"message": "reworded", "problem": "n2 is down", "advice": "Start it", "cause": "from_later"}
    error = Request("PUT", "/kv/b", maybe_applied=True).final_error(
        parse_error({"code": "unavailable", **fields})
    )
    assert error.maybe_applied and ": n2 is down. Start it. " in str(error)
    assert error.cause_code == fields.get("cause")
