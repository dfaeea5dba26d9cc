//! Checks that strong keys are linearizable: all responses are consistent with one total order of the
//! operations, in which each takes effect between its request and its response.
//!
//! The oracle records each key's history, and searches for such an order at the end of the run (Wing and
//! Gong, 1993, with the memoization of Lowe, 2016). An operation without a response may take effect at any
//! time, or never. There are no exemptions: exceeding the search limit is a failure too.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::{Value, json};

use super::{CheckResult, Violation};

const GUARANTEE: &str = "linearizability (strong keys)";
const STATES_MAX: usize = 2_000_000;
/// A key gets no new operations once this many of its writes have an unknown outcome. Each such write doubles
/// the states that the linearizability check has to search.
const UNKNOWN_OUTCOMES_MAX: u32 = 8;

/// The condition under which a write takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The write has no precondition.
    Any,
    /// If the key has no value.
    Absent,
    /// If the key has this version, with or without a value.
    Version(u64),
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOp {
    /// Reads the value.
    Get,
    /// Writes a value, or deletes it.
    Set(Option<Bytes>, Precondition),
    /// Writes a value that expires.
    SetWithTtl(Bytes),
    /// Gives the value a TTL that outlasts the run. It is rejected if there is no value.
    Renew,
    /// Deletes the value if there is one, and changes nothing otherwise.
    DeleteIfPresent,
    /// Adds to the value, which is a number.
    Increment(i64),
    /// Appends bytes to the value.
    Append(Bytes),
    /// Applies a JSON merge patch to the value, which is an object.
    Patch(Bytes, Precondition),
}

/// The response that a client received for an operation on a strong key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpResult {
    /// The value, and its version if the client learns it.
    Value(Option<Bytes>, Option<u64>),
    /// The write took effect. The fields are the key's new version, if the client learns it, and the result
    /// of an increment.
    Applied(Option<u64>, Option<i64>),
    /// The write was rejected, because its precondition does not hold.
    Rejected,
}

impl OpResult {
    const fn version(&self) -> Option<u64> {
        match self {
            Self::Value(_, version) | Self::Applied(version, _) => *version,
            Self::Rejected => None,
        }
    }

    /// Returns this result without its version, as a Redis client would see it.
    #[must_use]
    pub fn without_version(self) -> Self {
        match self {
            Self::Value(value, _) => Self::Value(value, None),
            Self::Applied(_, number) => Self::Applied(None, number),
            Self::Rejected => Self::Rejected,
        }
    }
}

/// A possible state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RegisterState {
    value: Option<Bytes>,
    /// The key's version if `is_version_exact` is set, and otherwise a lower bound for it.
    version: u64,
    is_version_exact: bool,
    /// True if the value has a TTL, and so may expire at any time.
    expiring: bool,
}

/// A prefix of a candidate linearization.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PartialHistory {
    /// How many of the clients' responses, taken in order of time, this partial linearization explains.
    responses_matched: usize,
    /// The operations that this partial linearization includes although their responses come later or never.
    /// Sorted.
    linearized_early: Vec<u32>,
    state: RegisterState,
}

/// The moment at which a client got a response.
#[derive(Debug)]
struct ResponseEvent {
    op: u32,
    at: u64,
    /// The other operations that were in progress.
    concurrent: Vec<u32>,
}

/// An agreed lower bound for new versions in the bucket.
#[derive(Clone, Copy, Debug)]
pub struct VersionFloor {
    /// The number that all new versions exceed.
    pub version: u64,
    /// When the first node adopted it, in simulated nanoseconds.
    pub at: u64,
}

/// The operations and responses on one strong key, for the linearizability check.
#[derive(Debug, Default)]
pub struct Register {
    /// All operations that may have taken effect.
    actions: BTreeMap<u32, RegisterOp>,
    results: BTreeMap<u32, OpResult>,
    responses: Vec<ResponseEvent>,
    pending: BTreeSet<u32>,
    unknown_outcomes: u32,
    /// The values that clients have read from the key.
    values_read: BTreeSet<Bytes>,
    /// Whether any response included the key's version number.
    has_versions: bool,
    /// The version floors of the bucket, in ascending order.
    pub(crate) floors: Vec<VersionFloor>,
}

impl RegisterState {
    fn write(&self, value: Option<Bytes>) -> Self {
        Self {
            // After a tombstone is purged, the key's next version is higher by an unknown amount.
            is_version_exact: self.is_version_exact && self.value.is_some() && value.is_some(),
            version: self.version + 1,
            value,
            expiring: false,
        }
    }

    /// Returns the possible states after an operation, each with the response that its client must get.
    fn successors(&self, action: &RegisterOp) -> Vec<(Self, OpResult)> {
        let mut ends = self.successors_unexpired(action);
        if self.expiring {
            ends.extend(self.write(None).successors_unexpired(action));
        }
        ends
    }

    /// Returns the possible states and responses after an operation, assuming that the value has not expired.
    fn successors_unexpired(&self, action: &RegisterOp) -> Vec<(Self, OpResult)> {
        let done = |state: Self, number| {
            let result = OpResult::Applied(Some(state.version), number);
            (state, result)
        };
        match action {
            RegisterOp::Get => {
                vec![(self.clone(), OpResult::Value(self.value.clone(), Some(self.version)))]
            }
            RegisterOp::Set(value, condition) => {
                let (may, must) = self.satisfies(*condition);
                let mut ends = Vec::new();
                if may {
                    ends.push(done(self.write(value.clone()), None));
                }
                if !must {
                    ends.push((self.clone(), OpResult::Rejected));
                }
                ends
            }
            RegisterOp::Patch(patch, condition) => {
                let (may, must) = self.satisfies(*condition);
                let value = patched(self.value.as_deref(), patch).filter(|_| may);
                let rejected =
                    (!must || value.is_none()).then(|| (self.clone(), OpResult::Rejected));
                let applied = value.map(|value| done(self.write_keeping_ttl(value), None));
                applied.into_iter().chain(rejected).collect()
            }
            RegisterOp::Renew if self.value.is_none() => vec![(self.clone(), OpResult::Rejected)],
            RegisterOp::Renew => vec![done(self.write(self.value.clone()), None)],
            RegisterOp::DeleteIfPresent if self.value.is_none() => vec![done(self.clone(), None)],
            RegisterOp::DeleteIfPresent => vec![done(self.write(None), None)],
            RegisterOp::SetWithTtl(value) => {
                let mut state = self.write(Some(value.clone()));
                state.expiring = true;
                vec![done(state, None)]
            }
            RegisterOp::Increment(by) => {
                let stored = self.value.as_deref().map_or(Some(0), parse_number);
                match stored.and_then(|stored| stored.checked_add(*by)) {
                    Some(sum) => {
                        vec![done(self.write_keeping_ttl(sum.to_string().into()), Some(sum))]
                    }
                    None => vec![(self.clone(), OpResult::Rejected)],
                }
            }
            RegisterOp::Append(more) => {
                let stored = self.value.as_deref().unwrap_or_default();
                vec![done(self.write_keeping_ttl([stored, more].concat().into()), None)]
            }
        }
    }

    /// Returns the state after a write that keeps the expiry of the value.
    fn write_keeping_ttl(&self, value: Bytes) -> Self {
        Self { expiring: self.expiring, ..self.write(Some(value)) }
    }

    /// Returns whether the precondition `condition` may hold in this state, and whether it certainly does.
    fn satisfies(&self, condition: Precondition) -> (bool, bool) {
        let lives = self.value.is_some();
        match condition {
            Precondition::Any => (true, true),
            Precondition::Absent => (!lives, !lives),
            Precondition::Version(version) if self.is_version_exact => {
                (version == self.version, version == self.version)
            }
            Precondition::Version(_) => (true, false),
        }
    }

    /// Updates what is known of the key's version from the version in a response. Returns false if the
    /// response contradicts the state.
    fn observe_version(&mut self, version: u64) -> bool {
        let fits = if self.is_version_exact {
            version == self.version
        } else {
            self.version <= version || self.value.is_none()
        };
        self.version = version.max(self.version);
        self.is_version_exact = self.value.is_some();
        fits
    }
}

/// Returns the patched value with sorted field names, or `None` if the value is not JSON.
fn patched(value: Option<&[u8]>, patch: &[u8]) -> Option<Bytes> {
    let mut value = serde_json::from_slice(value.unwrap_or(b"{}")).ok()?;
    merge_patch(&mut value, &serde_json::from_slice(patch).ok()?);
    value.sort_all_objects();
    Some(value.to_string().into())
}

/// Applies a JSON merge patch (RFC 7396), independently of the implementation under test.
pub(crate) fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        return target.clone_from(patch);
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (name, value) in fields {
        if !value.is_null() {
            merge_patch(&mut target[name], value);
        } else if let Value::Object(stored) = target {
            stored.remove(name);
        }
    }
}

fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Returns whether a client's response is the one that the order of operations demands. Versions are
/// compared by [`RegisterState::observe_version`].
fn results_match(expected: &OpResult, result: &OpResult) -> bool {
    match (expected, result) {
        (OpResult::Value(expected, _), OpResult::Value(result, _)) => expected == result,
        (OpResult::Applied(_, expected), OpResult::Applied(_, result)) => expected == result,
        (expected, result) => expected == result,
    }
}

impl Register {
    /// Records that a client sends an operation.
    pub fn record_call(&mut self, op: u32, action: RegisterOp) {
        self.actions.insert(op, action);
        self.pending.insert(op);
    }

    /// Records the response to an operation.
    pub fn record_result(&mut self, op: u32, result: OpResult, at: u64) {
        self.pending.remove(&op);
        self.has_versions |= result.version().is_some();
        if let OpResult::Value(Some(value), _) = &result {
            self.values_read.insert(value.clone());
        }
        self.results.insert(op, result);
        let concurrent = self.pending.iter().copied().collect();
        self.responses.push(ResponseEvent { op, at, concurrent });
    }

    /// Records that an operation has failed. `is_certain` says that it has had no effect, and will have
    /// none.
    pub fn record_failure(&mut self, op: u32, is_certain: bool) {
        if is_certain || self.actions[&op] == RegisterOp::Get {
            self.pending.remove(&op);
            self.actions.remove(&op);
        } else {
            self.unknown_outcomes += 1;
        }
    }

    /// Returns true if so many outcomes are unknown that more operations would make the search too
    /// long.
    #[must_use]
    pub const fn has_too_many_unknowns(&self) -> bool {
        UNKNOWN_OUTCOMES_MAX <= self.unknown_outcomes
    }

    /// Searches for an order of the operations that explains all responses.
    pub fn check(&self) -> CheckResult {
        // Remembers the search states already visited. The map's key is a partial linearization without its
        // pending operations; the value lists the sets of pending operations already tried with it.
        let mut seen: BTreeMap<PartialHistory, Vec<Vec<u32>>> = BTreeMap::new();
        let mut count = 0;
        let mut stack = vec![PartialHistory::default()];
        while let Some(prefix) = stack.pop().filter(|_| count < STATES_MAX) {
            let Some(response) = self.responses.get(prefix.responses_matched) else {
                return Ok(());
            };
            let mut responded = prefix.clone();
            let used =
                responded.linearized_early.extract_if(.., |op| !self.results.contains_key(op));
            let used: Vec<u32> = used.collect();
            let tried = seen.entry(responded).or_default();
            // Skip this state if it was already tried with a subset of its pending operations. They are
            // optional, so including more of them cannot explain more responses.
            if !tried.iter().any(|fewer| fewer.iter().all(|op| used.contains(op))) {
                tried.push(used);
                count += 1;
                self.extend(prefix, response, &mut stack);
            }
        }
        let (longest, _) = seen.last_key_value().expect("the empty prefix is there");
        let ResponseEvent { op, at, .. } = self.responses[longest.responses_matched];
        let action = &self.actions[&op];
        let result = &self.results[&op];
        let detail = format!(
            "operation {op} ({action:?}) returned {result:?}, which none of {count} states explains; \
             possible before: {longest:?}"
        );
        Err(Violation::new(GUARANTEE, at, detail))
    }

    /// Merges states that no response can tell apart. Otherwise every order of pending appends would
    /// be a state of its own.
    fn merge_equivalent_states(&self, state: &mut RegisterState) {
        if !self.has_versions {
            state.version = 0;
        }
        if let Some(value) = &mut state.value
            && parse_number(value).is_none()
            && !value.starts_with(b"{")
        {
            let next = self.values_read.range(value.clone()..).next();
            if !next.is_some_and(|read| read.starts_with(value)) {
                *value = Bytes::from_static(b"never read");
            }
        }
    }

    /// Returns the possible states and responses after an operation that takes effect by the time `at`. A
    /// write raises the version by one, or above a floor that is agreed on by then.
    fn outcomes(
        &self,
        before: &RegisterState,
        action: &RegisterOp,
        at: u64,
    ) -> Vec<(RegisterState, OpResult)> {
        let mut ends = before.successors(action);
        let mut floors = self.floors.iter();
        if let Some(floor) = floors.find(|floor| before.version < floor.version && floor.at <= at) {
            for (mut state, result) in ends.clone() {
                if state.is_version_exact && state.version != before.version {
                    state.version = floor.version + 1;
                    state.is_version_exact = false;
                    ends.push((state, result));
                }
            }
        }
        ends
    }

    /// Pushes every prefix that is one operation longer onto the search's stack, the likeliest one last.
    fn extend(
        &self,
        mut prefix: PartialHistory,
        response: &ResponseEvent,
        stack: &mut Vec<PartialHistory>,
    ) {
        if let Ok(position) = prefix.linearized_early.binary_search(&response.op) {
            prefix.linearized_early.remove(position);
            prefix.responses_matched += 1;
            return stack.push(prefix);
        }
        let mut ops = response.concurrent.clone();
        ops.sort_by_key(|op| self.results.contains_key(op));
        ops.push(response.op);
        for op in ops {
            let (Some(action), Err(position)) =
                (self.actions.get(&op), prefix.linearized_early.binary_search(&op))
            else {
                continue;
            };
            for (mut state, expected) in
                self.outcomes(&prefix.state, action, response.at).into_iter().rev()
            {
                self.merge_equivalent_states(&mut state);
                let is_possible = match self.results.get(&op) {
                    Some(result) => {
                        results_match(&expected, result)
                            && result.version().is_none_or(|v| state.observe_version(v))
                    }
                    None => state != prefix.state,
                };
                if is_possible {
                    let mut linearized_early = prefix.linearized_early.clone();
                    linearized_early.insert(position, op);
                    stack.push(PartialHistory {
                        responses_matched: prefix.responses_matched,
                        linearized_early,
                        state,
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &'static str, version: u64) -> OpResult {
        OpResult::Value(Some(Bytes::from_static(text.as_bytes())), Some(version))
    }

    fn put(condition: Precondition) -> RegisterOp {
        RegisterOp::Set(Some(Bytes::from_static(b"a")), condition)
    }

    #[test]
    fn checker_rejects_lost_concurrent_patch() {
        for (text, is_valid) in [(r#"{"a":1,"b":2}"#, true), (r#"{"b":2}"#, false)] {
            let mut register = Register::default();
            register.record_call(1, RegisterOp::Patch(r#"{"a":1}"#.into(), Precondition::Any));
            register.record_call(2, RegisterOp::Patch(r#"{"b":2}"#.into(), Precondition::Any));
            register.record_result(1, OpResult::Applied(Some(1), None), 0);
            register.record_result(2, OpResult::Applied(Some(2), None), 0);
            register.record_call(3, RegisterOp::Get);
            register.record_result(3, read(text, 2), 0);
            assert_eq!(register.check().is_ok(), is_valid);
        }
    }

    #[test]
    fn pending_write_once_read_must_stay_visible() {
        let mut register = Register::default();
        register.record_call(1, put(Precondition::Any));
        register.record_call(2, RegisterOp::Get);
        register.record_result(2, read("a", 1), 0);
        register.check().unwrap();
        register.record_call(3, RegisterOp::Get);
        register.record_result(3, OpResult::Value(None, Some(0)), 0);
        register.check().unwrap_err();
    }

    #[test]
    fn checker_rejects_value_reappearing_after_expiry() {
        let mut register = Register::default();
        register.record_call(1, RegisterOp::SetWithTtl(Bytes::from_static(b"a")));
        register.record_result(1, OpResult::Applied(Some(1), None), 0);
        register.check().unwrap();
        for (op, result) in [(2, read("a", 1)), (3, OpResult::Value(None, Some(2)))] {
            register.record_call(op, RegisterOp::Get);
            register.record_result(op, result, 0);
            register.check().unwrap();
        }
        register.record_call(4, RegisterOp::Get);
        register.record_result(4, read("a", 1), 0);
        register.check().unwrap_err();
    }

    #[test]
    fn checker_rejects_two_successful_if_absent_writes() {
        let mut register = Register::default();
        for op in [1, 2] {
            register.record_call(op, put(Precondition::Absent));
        }
        register.record_result(1, OpResult::Applied(Some(1), None), 0);
        register.check().unwrap();
        register.record_result(2, OpResult::Applied(Some(2), None), 0);
        register.check().unwrap_err();
    }

    #[test]
    fn pending_operation_may_apply_late_but_only_once() {
        let mut register = Register::default();
        register.record_call(1, RegisterOp::Increment(1));
        register.record_call(2, RegisterOp::Increment(1));
        register.record_result(2, OpResult::Applied(Some(1), Some(1)), 0);
        register.check().unwrap();
        register.record_call(3, RegisterOp::Get);
        register.record_result(3, read("2", 2), 0);
        register.check().unwrap();
        register.record_call(4, RegisterOp::Get);
        register.record_result(4, read("3", 3), 0);
        register.check().unwrap_err();
    }

    #[test]
    fn checker_rejects_read_of_definitely_failed_write() {
        for is_certain in [false, true] {
            let mut register = Register::default();
            register.record_call(1, put(Precondition::Any));
            register.record_call(2, RegisterOp::Get);
            register.record_result(2, read("a", 1), 0);
            register.record_failure(1, is_certain);
            assert_eq!(register.check().is_err(), is_certain);
        }
    }

    #[test]
    fn checker_rejects_write_version_differing_from_earlier_read() {
        let mut register = Register::default();
        register.record_call(1, put(Precondition::Any));
        register.record_call(2, RegisterOp::Get);
        register.record_result(2, read("a", 1), 0);
        register.record_result(1, OpResult::Applied(Some(2), None), 0);
        register.check().unwrap_err();
    }
}
