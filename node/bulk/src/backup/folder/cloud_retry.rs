//! Retries a request to an object store, and explains why it failed.
//!
//! The retries of the `object_store` crate do not suit a backup: they are invisible, reuse a signature that
//! expires, repeat a 501 response, and give up on an interrupted conditional write.

use std::{
    error::Error,
    io::{self, ErrorKind},
    iter,
    pin::pin,
    time::{Duration, Instant},
};

use object_store::client::HttpError;
use quorate_view::escape::escape_line;
use tokio::time::{sleep, timeout};

use crate::{environment::Environment, error::QUOTED_BYTES_MAX};

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const RETRY_NOTICE_INTERVAL: Duration = Duration::from_secs(10);
/// The first attempt is abandoned after this time without progress. The limit then doubles.
const INITIAL_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The kind of all errors that are worth a retry.
const RETRYABLE_ERROR_KIND: ErrorKind = ErrorKind::TimedOut;

/// The likely remedy for a permanent error whose cause contains one of these words. The first match counts.
const ADVICE_BY_ERROR_KEYWORD: &[(&[&str], &str)] = &[
    (&["Expired", "InvalidToken"], "Renew the credentials, including AWS_SESSION_TOKEN"),
    (&["TimeTooSkewed"], "Correct the clock of this machine"),
    (
        &["InvalidAccessKeyId", "SignatureDoesNotMatch"],
        "Check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    ),
    (&["NoSuchBucket", "ContainerNotFound"], "Create the bucket, or correct its name"),
    (&["InvalidObjectState"], "Restore the object from its archive storage class first"),
    (&["HeaderMalformed", "redirect", "Redirect"], "Set AWS_REGION to the region of the bucket"),
    (
        &["illegal character sequence", "empty path segment"],
        "This object is not part of a backup; move it elsewhere",
    ),
    (&["Content-MD5"], "Unset AWS_REQUEST_CHECKSUM_CALCULATION"),
    (
        &["x-amz-checksum", "501 Not"],
        "If the store does not support checksums, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required",
    ),
    (&["Quota", "507 Insufficient"], "Free some space in the store, or raise its quota"),
    (
        &["401 Unauthorized", "403 Forbidden"],
        "Check the credentials and their permissions: s3:ListBucket, s3:GetObject, s3:PutObject and, \
         for pruning, s3:DeleteObject",
    ),
    (
        &["peer certificate"],
        "Check the host name, and set AWS_CA_BUNDLE to a file with the store's CA",
    ),
    (
        &["scheme is not allowed", "InvalidContentType"],
        "For plain HTTP, use an http:// endpoint and set AWS_ALLOW_HTTP=true, or its GOOGLE_ or AZURE_ form",
    ),
];

/// The limits for retrying one request.
pub(super) struct RetryPolicy<'a> {
    /// The method and the object, for messages.
    pub(super) request: String,
    /// How long to keep trying without progress.
    pub(super) timeout: Duration,
    /// Returns the number of bytes transferred so far.
    pub(super) position: &'a (dyn Fn() -> usize + Sync),
    /// Additional time for an upload to leave the network's buffers, where its progress is invisible.
    pub(super) drain_time: Duration,
    pub(super) env: &'static dyn Environment,
}

impl RetryPolicy<'_> {
    /// Repeats `attempt` until it succeeds, fails permanently, or the time is up.
    pub(super) async fn run<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> io::Result<T> {
        let mut pause = BACKOFF_MIN;
        let mut stall_limit = INITIAL_STALL_TIMEOUT.min(self.timeout / 2);
        // Sending the same bytes again does not count as progress.
        let (mut furthest, mut furthest_at) = (0, Instant::now());
        let mut next_note = Instant::now() + 5 * BACKOFF_MIN;
        loop {
            let mut response = pin!(attempt());
            let (mut position, mut moved_at) = (0, Instant::now());
            let error = loop {
                let result = timeout(BACKOFF_MIN, &mut response).await;
                if (self.position)() > position {
                    (position, moved_at) = ((self.position)(), Instant::now());
                }
                if position > furthest {
                    (furthest, furthest_at) = (position, moved_at);
                }
                let limit = stall_limit
                    .min(self.timeout.saturating_sub(moved_at - furthest_at).max(BACKOFF_MAX));
                match result {
                    Ok(Ok(value)) => return Ok(value),
                    Ok(Err(error)) => {
                        break classify_object_store_error(
                            &error,
                            &self.request,
                            pause == BACKOFF_MAX,
                        );
                    }
                    Err(_) if moved_at.elapsed() > limit + self.drain_time => {
                        stall_limit = stall_limit.saturating_mul(2);
                        break io::Error::new(
                            RETRYABLE_ERROR_KIND,
                            format!("{} got no response", self.request),
                        );
                    }
                    Err(_) => {}
                }
            };
            let left = self.timeout.saturating_sub(furthest_at.elapsed());
            if error.kind() != RETRYABLE_ERROR_KIND {
                return Err(error);
            } else if left.is_zero() {
                return Err(io::Error::other(format!(
                    "{error}. Gave up after {:?} without progress; check the store and its endpoint, or \
                     raise --timeout",
                    self.timeout
                )));
            } else if Instant::now() >= next_note {
                next_note = Instant::now() + RETRY_NOTICE_INTERVAL;
                self.env.note(&format!(
                    "waiting for the object store, retrying for {left:.0?}: {error}"
                ));
            }
            sleep(pause.min(left)).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }
}

/// Returns the status of the one delete in a batch, which is how Google and Azure receive every delete. The
/// batch itself has succeeded.
fn status_in_bulk_delete(cause: &str, request: &str) -> Option<u16> {
    let path = request.strip_prefix("DELETE ")?;
    let google = cause.strip_prefix(&format!("Bulk delete failed for {path}: "));
    let azure =
        || Some(cause.strip_prefix("Bulk delete request failed")?.rsplit_once("(code: ")?.1);
    google.or_else(azure)?.get(..3)?.parse().ok()
}

/// Returns an error with the request, the response and a remedy. Its kind is `NotFound` only if the store
/// confirms that the object is missing, because a proxy or a missing bucket can cause a 404 too.
///
/// The library keeps the type with the status and the body private, so they are taken from its message.
fn classify_object_store_error(
    error: &object_store::Error,
    request: &str,
    has_persisted: bool,
) -> io::Error {
    let causes = || iter::successors(Some(error as &dyn Error), |&error| error.source());
    let cause = causes().last().map_or_default(ToString::to_string);
    let delete_status = status_in_bulk_delete(&cause, request);
    let message = error.to_string();
    let http_request =
        message.split_once("Error performing ").and_then(|(_, rest)| rest.split_once(" in "));
    let request = http_request.map_or(request, |(request, _)| request);
    let response = cause.strip_prefix("Server returned non-2xx status code: ");
    let status: Option<u16> =
        response.and_then(|text| text.get(..3)?.parse().ok()).or(delete_status);
    let element = |name| cause.split_once(&format!("<{name}>"))?.1.split('<').next();
    let code = element("Code").unwrap_or_default();
    let cause = match response.and_then(|text| text.split(':').next()) {
        Some(status) if !code.is_empty() => {
            format!("{status}: {code} {}", element("Message").unwrap_or_default())
        }
        _ => response.unwrap_or(&cause).to_owned(),
    };
    let cause = escape_line(cause.trim(), QUOTED_BYTES_MAX);
    let remedy = ADVICE_BY_ERROR_KEYWORD
        .iter()
        .find(|(words, _)| words.iter().any(|word| cause.contains(word)));
    let mut remedy = remedy.map(|(_, remedy)| *remedy);
    // Without credentials, the library asks the metadata service of EC2, which most machines lack.
    if request.contains("/latest/api/token") && (has_persisted || status.is_some()) {
        remedy = Some("Found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    }
    let kind = match (status, code) {
        (Some(404), "NoSuchKey" | "BlobNotFound") => ErrorKind::NotFound,
        _ if delete_status == Some(404) => ErrorKind::NotFound,
        (Some(304 | 412), _) | (_, "BlobAlreadyExists") => ErrorKind::AlreadyExists,
        (Some(416), _) => ErrorKind::UnexpectedEof,
        (Some(501), _) | (_, "NotImplemented") => ErrorKind::Unsupported,
        (Some(408 | 409 | 429 | 500..=506 | 508..), _)
        | (_, "RequestTimeout" | "SlowDown" | "IncompleteBody" | "BadDigest") => {
            RETRYABLE_ERROR_KIND
        }
        _ if matches!(error, object_store::Error::NotImplemented { .. }) => ErrorKind::Unsupported,
        (None, _) if remedy.is_none() && causes().any(<dyn Error>::is::<HttpError>) => {
            RETRYABLE_ERROR_KIND
        }
        _ => ErrorKind::Other,
    };
    let problem = format!("{request} failed: {}", cause.trim_end_matches([' ', '.', ':']));
    if kind == RETRYABLE_ERROR_KIND {
        return io::Error::new(kind, problem);
    }
    let remedy = remedy.unwrap_or_else(|| {
        if request.starts_with("PUT") {
            "Check the endpoint and the credentials. If the store rejects conditional writes, set \
         AWS_CONDITIONAL_PUT=disabled"
        } else {
            "Check the credentials, and the endpoint, whose path must not include the bucket"
        }
    });
    io::Error::new(kind, format!("{problem}. {remedy}"))
}
