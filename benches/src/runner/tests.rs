//! Runs the whole load against a store in memory, whose defects are known.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use bytes::Bytes;
use quorate_wire::ErrorCode;

use super::*;
use crate::{driver::ReadValues, options::parse_run};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    KeepsSiblings,
    RejectsConflicts,
    /// Acknowledges the first update without storing it.
    LosesOneWrite,
    /// Applies only every second write, and leaves the outcome of most writes unknown.
    TimesOut,
    /// Occupies the load generator's thread, as a costly client library would.
    BlocksThread,
    /// Accepts the first write of each record, and fails all updates.
    FailsUpdates(ErrorCode),
    /// Fails the reads of records that exist.
    FailsReads,
    /// Loses the writes of the first record, and fails the reads of the second once it exists.
    LosesOneRecordAndHidesAnother,
    /// Never responds to an update.
    Hangs,
    /// Takes 300 ms for each update.
    UpdatesSlowly,
    /// Drops the first increment of one counter, and applies that of another with an unknown outcome.
    LosesOneIncrement,
}

#[derive(Debug, Default)]
struct Contents {
    /// Each value has the number of its write. A context is the highest number that a read has returned.
    values: BTreeMap<String, Vec<(i64, Bytes)>>,
    writes: i64,
    has_lost_write: bool,
}

#[derive(Clone, Debug)]
struct MemoryStore(Behaviour, Arc<Mutex<Contents>>);

impl Driver for MemoryStore {
    type Context = i64;

    async fn read(&self, key: &str) -> Result<ReadValues<i64>, ErrorBody> {
        if self.0 == Behaviour::BlocksThread {
            thread::sleep(Duration::from_millis(1));
        }
        let values = self.1.lock().unwrap().values.get(key).cloned().unwrap_or_default();
        let is_hidden = self.0 == Behaviour::LosesOneRecordAndHidesAnother && key.ends_with('1');
        if (self.0 == Behaviour::FailsReads || is_hidden) && !values.is_empty() {
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, "the reason"));
        }
        let context = values.last().map(|(number, _)| *number);
        tokio::task::yield_now().await;
        Ok(ReadValues { values: values.into_iter().map(|(_, value)| value).collect(), context })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&i64>,
    ) -> Result<Option<i64>, ErrorBody> {
        tokio::task::yield_now().await;
        if let (Behaviour::FailsUpdates(code), Some(_)) = (self.0, context) {
            return Err(ErrorBody::new(code, "the reason"));
        } else if self.0 == Behaviour::UpdatesSlowly && context.is_some() {
            tokio::time::sleep(Duration::from_millis(300)).await;
        } else if self.0 == Behaviour::Hangs && context.is_some() {
            std::future::pending::<()>().await;
        } else if self.0 == Behaviour::LosesOneRecordAndHidesAnother && key.ends_with('0') {
            return Ok(None);
        }
        let contents = &mut *self.1.lock().unwrap();
        contents.writes += 1;
        let number = contents.writes;
        let values = contents.values.entry(key.to_owned()).or_default();
        let timeout = Err(ErrorBody::new(ErrorCode::UnknownOutcome, "timeout"));
        let times_out = self.0 == Behaviour::TimesOut && context.is_some() && number % 3 > 0;
        if self.0 == Behaviour::RejectsConflicts && values.last().map(|last| &last.0) != context {
            return Err(ErrorBody::new(ErrorCode::Conflict, "conflict"));
        } else if self.0 == Behaviour::LosesOneWrite
            && context.is_some()
            && !contents.has_lost_write
        {
            contents.has_lost_write = true;
            return Ok(None);
        } else if times_out && number % 2 == 0 {
            return timeout;
        }
        values.retain(|(older, _)| Some(older) > context);
        values.push((number, value));
        if times_out { timeout } else { Ok(Some(number)) }
    }

    async fn increment(&self, key: &str) -> Result<(), ErrorBody> {
        tokio::task::yield_now().await;
        let counters = &mut self.1.lock().unwrap().values;
        let is_first = !counters.contains_key(key) && self.0 == Behaviour::LosesOneIncrement;
        let others = counters.len();
        let counter =
            &mut counters.entry(key.to_owned()).or_insert_with(|| vec![(0, "0".into())])[0];
        counter.0 += i64::from(!(is_first && others == 0));
        counter.1 = counter.0.to_string().into();
        if is_first && others == 1 {
            return Err(ErrorBody::new(ErrorCode::UnknownOutcome, "timeout"));
        }
        Ok(())
    }

    async fn close(&self) {}
}

/// Runs on three threads.
async fn run_once(behaviour: Behaviour, run: &RunOptions) -> Result<RunReport, ErrorBody> {
    let dir = tempfile::tempdir().unwrap();
    let servers = LocalServers {
        processes: Processes::default(),
        data_dir: None,
        dir: dir.path().to_owned(),
    };
    let store = MemoryStore(behaviour, Arc::default());
    let connect = |_| std::future::ready(Ok(store.clone()));
    run_with_driver(run, "memory", servers, 3, connect).await
}

/// Repeats a run with twice the duration, until a stalled machine no longer keeps it from being `usable`.
async fn run_until(behaviour: Behaviour, line: &str, usable: fn(&RunReport) -> bool) -> RunReport {
    let mut run = parse_run(&format!("--clients 6 --verify {line}")).unwrap();
    run.lost_after = Duration::ZERO;
    for _ in 0..9 {
        let report = run_once(behaviour, &run).await.unwrap();
        if usable(&report) {
            return report;
        }
        run.duration *= 2;
    }
    panic!("no run was usable");
}

async fn run_in_memory(behaviour: Behaviour, line: &str) -> RunReport {
    run_until(behaviour, line, |report| report.total.ops() >= 50).await
}

const PUTS: &str = "--workload put --records 6 --duration 100ms";

#[tokio::test]
async fn invalid_request_ends_the_run_with_the_reason_of_the_store() {
    let run = parse_run("--workload put --clients 6 --records 6 --rate 9 --duration 1h").unwrap();
    let ended = run_once(Behaviour::FailsUpdates(ErrorCode::InvalidArgument), &run).await;
    assert_eq!(ended.unwrap_err().message, "the reason");
}

#[tokio::test]
async fn run_or_search_fails_if_no_put_succeeds() {
    for more in ["", "--max-p99 1s"] {
        let line = format!("--workload a --records 6 --duration 100ms {more}");
        let report = run_in_memory(Behaviour::FailsUpdates(ErrorCode::Unavailable), &line).await;
        assert!(!report.is_success() && report.search.is_none());
        assert_eq!(report.failures, ["no put succeeded. The first error was: the reason"]);
    }
}

#[tokio::test]
async fn failed_verification_keeps_the_measurement() {
    let report = run_in_memory(Behaviour::FailsReads, PUTS).await;
    let results = report.json();
    assert!(!report.is_success() && results["verified"] == false);
    assert!(results["warnings"].to_string().contains("after the load: the reason"), "{results}");
}

#[tokio::test]
async fn unreadable_record_does_not_hide_a_lost_one() {
    let report = run_in_memory(Behaviour::LosesOneRecordAndHidesAnother, PUTS).await;
    assert!(report.verification_error.is_some());
    assert_eq!(report.lost_writes, Some(1));
}

#[tokio::test]
#[ignore = "second tier"]
async fn run_ends_although_the_store_hangs() {
    let report = run_until(Behaviour::Hangs, PUTS, |report| report.total.errors() > 0).await;
    assert!(report.failures[0].contains("did not respond"), "{:?}", report.failures);
}

#[tokio::test]
async fn operations_that_finish_after_the_end_count_only_towards_latency() {
    let report =
        run_until(Behaviour::UpdatesSlowly, PUTS, |report| report.total.late.put > 0).await;
    let in_time = report.total.put.len() - report.total.late.put;
    let counted = report.rate() * report.seconds;
    assert!((counted - f64::from(u32::try_from(in_time).unwrap())).abs() < 0.01, "{counted}");
}

#[test]
fn unsuitable_bucket_is_rejected_before_the_run() {
    for (line, mode, ttl_ms, advice) in [
        ("a", Mode::Document, 0, Some("--workload patch")),
        ("a", Mode::Counter, 0, Some("--workload counter")),
        ("a --verify", Mode::Siblings, 1_000, Some("TTL")),
        ("a", Mode::Siblings, 1_000, None),
        ("patch --verify", Mode::Document, 0, None),
    ] {
        let bucket = quorate_client::admin::BucketInfo { mode, ttl_ms, ..<_>::default() };
        let store = StoreIdentity::new(None, &serde_json::json!(bucket));
        let checked = check_bucket(&parse_run(&format!("--workload {line}")).unwrap(), &store);
        match advice {
            Some(advice) => assert!(checked.unwrap_err().message.contains(advice), "{line}"),
            None => checked.unwrap(),
        }
    }
}

const SHARED: &str = "--workload put --shared-keys --records 1 --duration 100ms";

#[tokio::test]
async fn shared_keys_cause_siblings_or_conflicts_but_no_anomalies() {
    for behaviour in [Behaviour::KeepsSiblings, Behaviour::RejectsConflicts, Behaviour::TimesOut] {
        let report = run_in_memory(behaviour, SHARED).await;
        let results = report.json();
        assert!(report.is_success() && report.total.stale == 0, "{behaviour:?}: {results}");
        assert_eq!(results["verified"], true);
        let rejects = behaviour == Behaviour::RejectsConflicts;
        assert_eq!(results["conflicts"] != 0, rejects, "{behaviour:?}");
        assert_eq!(results["reads_with_siblings"] == 0, rejects, "{behaviour:?}");
    }
}

#[tokio::test]
async fn one_lost_write_fails_a_run_although_its_shared_key_was_overwritten() {
    let report = run_in_memory(Behaviour::LosesOneWrite, SHARED).await;
    assert_eq!(report.lost_writes, Some(1));
    assert!(!report.is_success());
}

#[tokio::test]
async fn lost_increment_is_not_hidden_by_unknown_outcome_on_another_counter() {
    let line = "--workload counter --records 6 --key-dist uniform --duration 100ms";
    assert!(run_in_memory(Behaviour::KeepsSiblings, line).await.is_success());
    assert_eq!(run_in_memory(Behaviour::LosesOneIncrement, line).await.lost_writes, Some(1));
}

#[tokio::test]
async fn lost_write_in_another_store_fails_the_run() {
    let mut report = run_in_memory(Behaviour::KeepsSiblings, SHARED).await;
    report.add_other_store("second", Ok(run_in_memory(Behaviour::KeepsSiblings, SHARED).await));
    assert!(report.is_success());
    report.add_other_store("third", Ok(run_in_memory(Behaviour::LosesOneWrite, SHARED).await));
    assert!(!report.is_success());
    // The HTML report shows the warnings, and `merge` reads the failures.
    for field in ["warnings", "failures"] {
        assert!(report.json()[field].to_string().contains("third failed: verified: 1 lost"));
    }
}

#[tokio::test]
async fn busy_load_generator_warns_that_it_is_the_bottleneck() {
    // A stall of the machine can hide the load in a short run.
    for millis in [400, 2_000, 20_000] {
        let line = format!("--workload c --records 6 --duration {millis}ms");
        let warnings =
            run_in_memory(Behaviour::BlocksThread, &line).await.json()["warnings"].take();
        if warnings.to_string().contains("bottleneck") {
            return;
        }
    }
    panic!("there was no warning");
}
