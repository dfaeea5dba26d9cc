"""Checks reads against the history of a key. One model serves every bucket mode.

A key holds a set of values: siblings, fields of a document, or increments of a counter. It has one writer, whose
writes each add at most one unique value, and replace known earlier values.

A write is *settled* once every strict read (PR=2) must reflect it. That holds if it was acknowledged with PW=2, if
the cluster has converged since its acknowledgement, or if a strict read has returned its value. Other writes may
take effect at any time, or never.
"""

import math
from dataclasses import dataclass, field

from client import Attempt

# Cluster time is accurate to a second. A value's expiry may be early or late by that much.
CLOCK_ERROR = 2

LOST = "an acknowledged write was lost"
RETURNED = "a deleted, replaced or expired value returned"
INVENTED = "a value appeared twice, or without a write that may have been applied"
UNMERGED_RETRY = "a retried write appeared as two siblings before the replicas had synchronized"


@dataclass(slots=True, eq=False)
class Write:
    number: int
    value: object
    """None for a delete."""
    replaces: list["Write"] = field(repr=False)
    attempts: list[Attempt]
    is_strict: bool
    ttl: float = math.inf
    replaced_by: list["Write"] = field(default_factory=list, repr=False)
    settled_at: float = math.inf
    is_gone: bool = False
    """True once no strict read may return the value."""

    @property
    def acknowledged_at(self):
        return next((attempt.ended for attempt in self.attempts if attempt.outcome == "ok"), math.inf)

    @property
    def is_settled(self):
        return self.settled_at < math.inf

    def settle(self, now):
        self.settled_at = min(self.settled_at, now)
        for write in self.replaces:
            write.is_gone = True

    def may_have_expired(self, now):
        return now > self.attempts[0].began + self.ttl - CLOCK_ERROR

    def has_expired(self, now):
        # The TTL of a strong key starts when the write is applied, which can be long after a timeout.
        return now > min(self.acknowledged_at, self.settled_at) + self.ttl + CLOCK_ERROR

    def has_successor(self, values, now):
        """Whether a chain of replacing writes leads to one of `values`, to a delete, or to an expired value."""
        pending, visited = list(self.replaced_by), set()
        while pending:
            write = pending.pop()
            if write.value is None or write.value in values or write.may_have_expired(now):
                return True
            if write not in visited:
                visited.add(write)
                pending += write.replaced_by
        return False

    def retries(self):
        """Returns the attempts that may have applied the write again, through another node."""
        first, *later = (attempt for attempt in self.attempts if attempt.may_be_applied)
        return [attempt for attempt in later if attempt.node != first.node]

    def __str__(self):
        attempts = ", ".join(f"{it.node} {it.began:.3f}..{it.ended:.3f} {it.outcome}" for it in self.attempts)
        action = "delete" if self.value is None else f"value {self.value}"
        replaced = [write.number for write in self.replaces]
        return f"#{self.number} {action}, replaces {replaced}, strict {self.is_strict}, TTL {self.ttl}: {attempts}"


class Key:
    """The writes of one key that may have been applied."""

    def __init__(self, bucket, mode, name, findings):
        self.bucket, self.mode, self.name, self.findings = bucket, mode, name, findings
        self.writes, self.by_value = [], {}
        # The writes that can still affect the result of a read.
        self.open = []

    def record(self, value, replaces, attempts, is_strict, ttl):
        if not any(attempt.may_be_applied for attempt in attempts):
            return
        write = Write(len(self.writes), value, replaces, attempts, is_strict, ttl or math.inf)
        for replaced in replaces:
            replaced.replaced_by.append(write)
        self.writes.append(write)
        self.open.append(write)
        if value is not None:
            self.by_value[value] = write
        if is_strict and write.acknowledged_at < math.inf:
            write.settle(write.acknowledged_at)

    def check_origin(self, values):
        """Checks what holds even for a stale read. Returns the writes of the values."""
        for value in set(values) - self.by_value.keys():
            self.findings.violation(INVENTED, self, f"read {values}, but {value} was never written")
        return [self.by_value[value] for value in dict.fromkeys(values) if value in self.by_value]

    def check(self, values, began, ended, converged_at):
        """Checks a strict read. `converged_at` is the cluster's value from before the read."""
        seen = self.check_origin(values)
        for write in self.open:
            if write in seen or write.acknowledged_at < converged_at:
                write.settle(ended)
        if self.mode in ("lww", "strong") and len(values) > 1:
            self.findings.violation(INVENTED, self, f"read {values} in a mode without siblings")
        for write in seen:
            if write.is_gone or write.has_expired(began):
                self.findings.violation(RETURNED, self, f"read {values} at {began:.3f}, with {write}")
            elif values.count(write.value) > 1:
                self.report_duplicate(write, converged_at, f"read {values} at {began:.3f}")
        for write in self.open:
            if write.is_settled and not write.is_gone and write.value is not None and write not in seen:
                if not write.may_have_expired(ended) and not write.has_successor(values, ended):
                    self.findings.violation(LOST, self, f"read {values} at {began:.3f}, without {write}")
                # Strict reads are monotonic. Near its expiry, though, nodes may disagree about a value.
                write.is_gone = not write.may_have_expired(ended) or write.has_expired(began)
        self.open = [it for it in self.open if not it.is_settled or (it.value is not None and not it.is_gone)]

    def report_duplicate(self, write, converged_at, evidence):
        if self.mode == "siblings" and write.retries() and converged_at < write.attempts[-1].ended:
            self.findings.exemption(UNMERGED_RETRY, self, write)
        else:
            self.findings.violation(INVENTED, self, f"{evidence}, with two copies of {write}")


class Findings:
    """The violations and exemptions of all keys. Writes each of them to a file, with the history of its key."""

    def __init__(self, path):
        self.path = path
        path.write_text("")
        self.violations = {LOST: set(), RETURNED: set(), INVENTED: set()}
        self.exemptions = {UNMERGED_RETRY: set()}

    def violation(self, kind, key, evidence):
        keys = self.violations.setdefault(kind, set())
        if key not in keys:
            keys.add(key)
            self.describe(f"violation: {kind}", key, evidence)
            if len(keys) <= 3:
                print(f"VIOLATION: {kind}: {key.bucket}/{key.name}: {evidence}", flush=True)

    def exemption(self, kind, key, write):
        if write not in self.exemptions[kind]:
            self.exemptions[kind].add(write)
            self.describe(f"exemption: {kind}", key, write)

    def describe(self, title, key, evidence):
        history = "".join(f"  {write}\n" for write in key.writes[-200:])
        with self.path.open("a") as file:
            file.write(f"{title}\n{key.bucket}/{key.name}: {evidence}\n{history}\n")
