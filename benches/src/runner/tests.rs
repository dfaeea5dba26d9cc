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

    async fn close(&self) {}
}

/// Runs on three threads. Repeats a run in which a stalled machine has left too few operations.
async fn run_in_memory(behaviour: Behaviour, line: &str) -> RunReport {
    let mut run = parse_run(&format!("--clients 6 --verify {line}")).unwrap();
    run.lost_after = Duration::ZERO;
    loop {
        let dir = tempfile::tempdir().unwrap();
        let servers = LocalServers {
            processes: Processes::default(),
            data_dir: None,
            dir: dir.path().to_owned(),
        };
        let store = MemoryStore(behaviour, Arc::default());
        let connect = |_| std::future::ready(Ok(store.clone()));
        let report = run_with_driver(&run, "memory", servers, 3, connect).await.unwrap();
        if report.total.ops() >= 50 {
            return report;
        }
        run.duration *= 2;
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
