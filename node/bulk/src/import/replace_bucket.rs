//! `quorate import --swap`: imports into a new, hidden generation of the bucket, and then makes it current.
//!
//! Every run starts its own empty generation. It therefore swaps in only its own writes, regardless of any
//! interrupted or concurrent run.

use std::{pin::pin, time::Duration};

use quorate_client::{Client, admin::BulkLoad, raw};
use quorate_wire::{BucketInfo, Cause, ErrorCode, bulk_load::generation_name};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{ImportArgs, ImportReport, open_input};
use crate::{
    failure::Failure,
    progress_counters::ProgressCounters,
    retry::Backoff,
    terminal::{
        output::{CommandOutput, print_to_stderr},
        program::program_path,
        signals::{CLEANUP_TIMEOUT, SignalListener, exit_code_for_signal},
    },
};

/// The bulk load's lease: how long the bucket keeps rejecting writes if this command is killed.
const LEASE_MINUTES: u64 = 15;
const LEASE_RENEW_INTERVAL: Duration = Duration::from_mins(3);
/// How long an interrupted command waits for the response to its `begin_load` request.
const BEGIN_LOAD_TIMEOUT: Duration = Duration::from_secs(4);

impl ImportArgs {
    /// Runs `import --swap`, and returns the exit code.
    pub(super) async fn run_with_swap(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let run = BucketReplacingImport { args: self, client, retry_for };
        run.run(out).await
    }
}

/// An import that replaces all data of its bucket.
struct BucketReplacingImport<'a> {
    args: &'a ImportArgs,
    client: &'a Client,
    retry_for: Option<Duration>,
}

impl BucketReplacingImport<'_> {
    /// Imports the file, and swaps generations if every line was acknowledged. Returns the exit code.
    async fn run(&self, out: &mut CommandOutput) -> Result<u8, Failure> {
        let bucket = &self.args.bucket;
        let admin = self.client.admin();
        // Check the file first, so that a mistyped path does not displace a running bulk load.
        if !self.args.reads_stdin()
            && self.args.file.metadata().map_or(true, |about| about.is_dir())
        {
            open_input(&self.args.file)?;
        }
        admin.bucket(bucket).await?;
        let source = self.client.op_id().to_string();
        let lease = Duration::from_mins(LEASE_MINUTES);
        // Catch signals in order to cancel the bulk load, which would otherwise keep blocking writes.
        let mut signals = SignalListener::install_handlers()?;
        let mut begun =
            pin!(self.retry_transient_errors(|| admin.begin_load(bucket, &source, lease)));
        let bulk_load = tokio::select! {
            biased;
            bulk_load = &mut begun => bulk_load?,
            signal = signals.wait_for_signal() => {
                // The bulk load may have begun. Wait for the response, whose ticket is needed to cancel it.
                let bulk_load = timeout(BEGIN_LOAD_TIMEOUT, begun).await.ok().and_then(Result::ok);
                return Ok(self.cancel_on_signal(bulk_load.as_ref(), signal).await);
            }
        };
        // Check signals first: one may also have killed the pipe's writer, which looks like end of input.
        let result = tokio::select! {
            biased;
            signal = signals.wait_for_signal() => {
                return Ok(self.cancel_on_signal(Some(&bulk_load), signal).await);
            }
            result = self.import_and_swap(&bulk_load) => result,
            failure = self.renew_lease(&bulk_load) => Err(failure),
        };
        // What remains is to report or cancel, and a signal may end either.
        drop(signals);
        match result {
            Ok((mut report, swapped)) => {
                report.json["bucket"] = json!(bucket);
                report.json["swapped"] = json!(swapped.is_some());
                match swapped {
                    Some(info) => report_old_generations(&mut report, &info),
                    None => report.text.push(self.cancel_bulk_load(&bulk_load).await.0),
                }
                report.print(out)
            }
            Err(mut failure) => {
                let (outcome, cause) = self.cancel_bulk_load(&bulk_load).await;
                failure.cause = cause.or(failure.cause);
                failure.message = format!("{failure}; {outcome}");
                Err(failure)
            }
        }
    }

    /// Cancels the bulk load after a signal, and returns the exit code.
    async fn cancel_on_signal(&self, bulk_load: Option<&BulkLoad>, signal: i32) -> u8 {
        let check = "run `bucket show` to check whether a bulk load is still in progress";
        let outcome = match bulk_load {
            Some(bulk_load) => timeout(CLEANUP_TIMEOUT, self.cancel_bulk_load(bulk_load))
                .await
                .map_or_else(|_| check.to_owned(), |(outcome, _)| outcome),
            None => format!("nothing was swapped; {check}"),
        };
        print_to_stderr(&format!("interrupted; {outcome}"));
        exit_code_for_signal(signal)
    }

    /// Returns the report of the import, and the bucket if it was swapped.
    async fn import_and_swap(
        &self,
        bulk_load: &BulkLoad,
    ) -> Result<(ImportReport, Option<BucketInfo>), Failure> {
        let admin = self.client.admin();
        let hidden = self.retry_transient_errors(|| admin.bucket(&bulk_load.contents)).await?;
        let report = self
            .args
            .import_into_bucket(
                hidden,
                &raw::with_bulk_load_guard(self.client, bulk_load),
                self.retry_for,
            )
            .await?;
        if report.exit_code != 0 {
            return Ok((report, None));
        }
        if report.json["imported"] == 0 || report.json["imported"] == report.json["expired"] {
            return Err(Failure::usage(
                "the input is empty or contains only expired keys, so a swap would empty the \
                 bucket; check the job that produced it",
            ));
        }
        let swapped =
            self.retry_transient_errors(|| admin.swap(&self.args.bucket, bulk_load)).await?;
        Ok((report, Some(swapped)))
    }

    /// Renews the lease periodically. Returns only if another command's bulk load has replaced this one.
    async fn renew_lease(&self, bulk_load: &BulkLoad) -> Failure {
        let admin = self.client.admin();
        loop {
            sleep(LEASE_RENEW_INTERVAL).await;
            // Confirm that another bulk load exists, because a renewal also fails just after our own swap.
            if let Err(error) = admin.renew_load(&self.args.bucket, bulk_load).await
                && error.code() == ErrorCode::Conflict
                && let Ok(info) = admin.bucket(&self.args.bucket).await
                && info.open_load().is_some_and(|open| open.ticket != bulk_load.ticket)
            {
                return error.into();
            }
        }
    }

    /// Retries a request after transient errors, and prints the first error.
    async fn retry_transient_errors<T, F>(&self, request: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = quorate_client::Result<T>>,
    {
        let tally = ProgressCounters::default();
        let mut backoff = Backoff::new(&tally, self.retry_for);
        loop {
            let failure = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => Failure::from(error),
            };
            let notice = tally.last_error().is_none().then(|| format!("waiting: {failure}"));
            backoff.on_error(failure).await?;
            if let Some(notice) = notice {
                print_to_stderr(&notice);
            }
        }
    }

    /// Cancels the bulk load, so that the bucket accepts writes again. Returns a description of the resulting
    /// state, and [`Cause::BulkLoad`] if the bulk load is still open.
    async fn cancel_bulk_load(&self, bulk_load: &BulkLoad) -> (String, Option<Cause>) {
        let bucket = &self.args.bucket;
        let admin = self.client.admin();
        let program = program_path();
        // Ignore errors: the bucket's state, fetched below, shows whether the cancellation worked.
        let _ = admin.cancel_load(bucket, bulk_load).await;
        let Ok(info) = admin.bucket(bucket).await else {
            let text = format!(
                "run `{program} bucket show {bucket}` to check whether the bulk load is still in \
                 progress"
            );
            return (text, None);
        };
        if info.id.is_some_and(|id| generation_name(bucket, id) == bulk_load.contents) {
            let text =
                format!("the swap completed anyway: {bucket} now has the contents of the file");
            (text, None)
        } else if info.open_load().is_some_and(|open| open.ticket == bulk_load.ticket) {
            let text = format!(
                "{bucket} is not swapped yet, and rejects writes for up to {LEASE_MINUTES} \
                 minutes. Run the same command to restart the bulk load, or `{program} bucket \
                 cancel-load {bucket}` to cancel it"
            );
            (text, Some(Cause::BulkLoad))
        } else {
            let text = format!("nothing was swapped: this command has not changed {bucket}");
            (text, None)
        }
    }
}

fn report_old_generations(report: &mut ImportReport, info: &BucketInfo) {
    let (name, program) = (&info.name, program_path());
    report.json["kept"] = serde_json::to_value(info.kept()).unwrap_or(Value::Null);
    report
        .text
        .push(format!("swapped {name}; to undo this, run `{program} bucket rollback {name}`"));
    for retained in info.kept().iter().filter(|retained| retained.may_have_late_writes) {
        let generation = &retained.contents;
        print_to_stderr(&format!(
            "a node was unreachable during the swap and may have acknowledged late writes to the \
             bucket's old version. That version is retained: inspect it with `{program} export \
             {generation}`, then delete it with `{program} bucket free {generation}`"
        ));
    }
}
