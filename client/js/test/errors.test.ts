// The parts of a node's error: cause, problem and advice.

import assert from "node:assert/strict";
import { it } from "node:test";
import { UnknownOutcomeError } from "../dist/errors.js";
import { classifyError, combineFailures } from "../dist/retry.js";

it("UnknownOutcomeError quotes the last error without its outcome", () => {
  const fields = { message: "reworded", problem: "n2 is down", advice: "Start it" };
  const failure = classifyError({ code: "unavailable", cause: "of_a_later_release", ...fields });
  assert(failure);
  for (const last of [failure.error, combineFailures(new Map([["n1", failure]]))]) {
    const error = new UnknownOutcomeError(undefined, last);
    assert.match(error.message, /: n2 is down\. Start it$/);
    assert.equal(error.causeCode, "of_a_later_release");
  }
});
