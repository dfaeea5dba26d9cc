//! Imports into a new, hidden generation of the bucket, and then makes it current.
//!
//! Every run starts its own empty generation. It therefore swaps in only its own writes, regardless of any
//! interrupted or concurrent run.

use std::{io, pin::pin, time::Duration};

use quorate_client::{Client, admin::BulkLoad, raw};
use quorate_wire::{BucketInfo, Cause, ErrorCode, bulk_load::generation_name};
use tokio::time::{sleep, timeout};

use super::{Import, ImportReport, open_input};
use crate::{error::BulkError, progress_counters::ProgressCounters, retry::Backoff};

/// The bulk load's lease: how long the bucket keeps rejecting writes if this command is killed.
const LEASE_MINUTES: u64 = 15;
const LEASE_RENEW_INTERVAL: Duration = Duration::from_mins(3);
/// How long an interrupted command waits for the response to its `begin_load` request.
const BEGIN_LOAD_TIMEOUT: Duration = Duration::from_secs(4);

/// How a swap has ended.
#[derive(Debug)]
pub enum SwapOutcome<S> {
    /// The whole input was read.
    Finished(Box<ImportReport>, SwapResult),
    /// The caller's signal has stopped it. The text describes the state of the bucket.
    Interrupted(S, String),
}

/// Whether an import has replaced the data of its bucket.
#[derive(Debug)]
pub enum SwapResult {
    /// It has. These are the bucket's new settings.
    Swapped(Box<BucketInfo>),
    /// It has not, because a line has failed. The text describes the state of the bucket.
    Cancelled(String),
}

impl Import {
    /// Imports into an empty generation of the bucket, and swaps it in if every line was acknowledged.
    ///
    /// The bucket rejects writes meanwhile, so do not drop the future. `listen` is called just before that
    /// begins, and returns a future that interrupts the import. It then has `cleanup_timeout` to cancel.
    pub async fn swap<F: Future>(
        &self,
        client: &Client,
        listen: impl FnOnce() -> io::Result<F>,
        cleanup_timeout: Duration,
    ) -> Result<SwapOutcome<F::Output>, BulkError> {
        // In an empty generation, only the import's own lines can be replaced.
        let args = &Self { replace: true, ..self.clone() };
        BucketReplacingImport { args, client, cleanup_timeout }.run(listen).await
    }
}

/// An import that replaces all data of its bucket.
struct BucketReplacingImport<'a> {
    args: &'a Import,
    client: &'a Client,
    cleanup_timeout: Duration,
}

impl BucketReplacingImport<'_> {
    async fn run<F: Future>(
        &self,
        listen: impl FnOnce() -> io::Result<F>,
    ) -> Result<SwapOutcome<F::Output>, BulkError> {
        let bucket = &self.args.bucket;
        let admin = self.client.admin();
        // Check the file first, so that a mistyped path does not displace a running bulk load.
        if self.args.file.as_os_str() != "-"
            && self.args.file.metadata().map_or(true, |about| about.is_dir())
        {
            open_input(&self.args.file)?;
        }
        admin.bucket(bucket).await?;
        let source = self.client.op_id().to_string();
        let lease = Duration::from_mins(LEASE_MINUTES);
        // Catch signals in order to cancel the bulk load, which would otherwise keep blocking writes.
        let mut signals = Box::pin(listen()?);
        let mut begun =
            pin!(self.retry_transient_errors(|| admin.begin_load(bucket, &source, lease)));
        let bulk_load = tokio::select! {
            biased;
            bulk_load = &mut begun => bulk_load?,
            signal = &mut signals => {
                // The bulk load may have begun. Wait for the response, whose ticket is needed to cancel it.
                let bulk_load = timeout(BEGIN_LOAD_TIMEOUT, begun).await.ok().and_then(Result::ok);
                return Ok(self.cancel_on_signal(bulk_load.as_ref(), signal).await);
            }
        };
        // Check signals first: one may also have killed the pipe's writer, which looks like end of input.
        let result = tokio::select! {
            biased;
            signal = &mut signals => {
                return Ok(self.cancel_on_signal(Some(&bulk_load), signal).await);
            }
            result = self.import_and_swap(&bulk_load) => result,
            failure = self.renew_lease(&bulk_load) => Err(failure),
        };
        // What remains is to report or cancel, and a signal may end either.
        drop(signals);
        match result {
            Ok((report, swapped)) => {
                let result = match swapped {
                    Some(info) => SwapResult::Swapped(Box::new(info)),
                    None => SwapResult::Cancelled(self.cancel_bulk_load(&bulk_load).await.0),
                };
                Ok(SwapOutcome::Finished(Box::new(report), result))
            }
            Err(mut failure) => {
                let (outcome, cause) = self.cancel_bulk_load(&bulk_load).await;
                failure.cause = cause.or(failure.cause);
                failure.message = format!("{failure}; {outcome}");
                Err(failure)
            }
        }
    }

    /// Cancels the bulk load after a signal.
    async fn cancel_on_signal<S>(&self, bulk_load: Option<&BulkLoad>, signal: S) -> SwapOutcome<S> {
        let check = "run `bucket show` to check whether a bulk load is still in progress";
        let outcome = match bulk_load {
            Some(bulk_load) => timeout(self.cleanup_timeout, self.cancel_bulk_load(bulk_load))
                .await
                .map_or_else(|_| check.to_owned(), |(outcome, _)| outcome),
            None => format!("nothing was swapped; {check}"),
        };
        SwapOutcome::Interrupted(signal, outcome)
    }

    /// Returns the report of the import, and the bucket if it was swapped.
    async fn import_and_swap(
        &self,
        bulk_load: &BulkLoad,
    ) -> Result<(ImportReport, Option<BucketInfo>), BulkError> {
        let admin = self.client.admin();
        let hidden = self.retry_transient_errors(|| admin.bucket(&bulk_load.contents)).await?;
        let report = self
            .args
            .import_into_bucket(hidden, &raw::with_bulk_load_guard(self.client, bulk_load))
            .await?;
        if report.error_code().is_some() {
            return Ok((report, None));
        }
        if report.done == report.expired {
            return Err(BulkError::invalid(
                "the input is empty or contains only expired keys, so a swap would empty the \
                 bucket; check the job that produced it",
            ));
        }
        let swapped =
            self.retry_transient_errors(|| admin.swap(&self.args.bucket, bulk_load)).await?;
        Ok((report, Some(swapped)))
    }

    /// Renews the lease periodically. Returns only if another command's bulk load has replaced this one.
    async fn renew_lease(&self, bulk_load: &BulkLoad) -> BulkError {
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

    /// Retries a request after transient errors, and notes the first error.
    async fn retry_transient_errors<T, F>(&self, request: impl Fn() -> F) -> Result<T, BulkError>
    where
        F: Future<Output = quorate_client::Result<T>>,
    {
        let tally = ProgressCounters::default();
        let mut backoff = Backoff::new(&tally, self.args.retry_for);
        loop {
            let failure = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => BulkError::from(error),
            };
            let notice = tally.last_error().is_none().then(|| format!("waiting: {failure}"));
            backoff.on_error(failure).await?;
            if let Some(notice) = notice {
                self.args.env.note(&notice);
            }
        }
    }

    /// Cancels the bulk load, so that the bucket accepts writes again. Returns a description of the resulting
    /// state, and [`Cause::BulkLoad`] if the bulk load is still open.
    async fn cancel_bulk_load(&self, bulk_load: &BulkLoad) -> (String, Option<Cause>) {
        let bucket = &self.args.bucket;
        let admin = self.client.admin();
        let program = self.args.env.program();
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
