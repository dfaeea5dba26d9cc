//! Handles `SLOWLOG` with the slow and failed requests of the whole cluster.

use std::{cmp::Reverse, sync::atomic::Ordering};

use bytes::Bytes;
use quorate_redis::{key_queue::error_reply, resp::Reply};
use quorate_runtime::message::Principal;
use quorate_view::text_formats::format_value;
use quorate_wire::{MaintenanceReply, MaintenanceRequest, Response, SlowRequest};

use super::shared_state::RedisFrontend;

/// The length of the log, and how much of it `SLOWLOG GET` shows. Both are the defaults of Redis.
const ENTRIES_MAX: u32 = 128;
const DEFAULT_ENTRIES: usize = 10;
const TIMEOUT_MS: u32 = 5_000;

pub(super) async fn on_slowlog(
    frontend: &RedisFrontend,
    user: &Principal,
    args: &[Bytes],
) -> Result<Reply, Reply> {
    let count = match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
        (b"get", []) => DEFAULT_ENTRIES,
        (b"get", [count]) if count == "-1" => usize::MAX,
        (b"get", [count]) => String::from_utf8_lossy(count)
            .parse()
            .map_err(|_| Reply::error("count should be greater than or equal to -1"))?,
        (b"len", []) => {
            return Ok(Reply::from_count(fetch_slow_requests(frontend, user).await?.len()));
        }
        (b"reset", []) => {
            let now_ms = frontend.host.clock.now().wall_ms;
            frontend.slowlog_reset_ms.store(now_ms, Ordering::Relaxed);
            return Ok(Reply::OK);
        }
        _ => {
            return Err(Reply::error("only SLOWLOG GET, LEN and RESET are supported"));
        }
    };
    let requests = fetch_slow_requests(frontend, user).await?;
    Ok(Reply::Array(requests.iter().take(count).map(entry_reply).collect()))
}

async fn fetch_slow_requests(
    frontend: &RedisFrontend,
    user: &Principal,
) -> Result<Vec<SlowRequest>, Reply> {
    let request = MaintenanceRequest::Slow { limit: ENTRIES_MAX }.with_timeout(TIMEOUT_MS);
    let mut requests = match frontend.host.submit_request(request, user).await {
        Ok(Response::Maintenance(MaintenanceReply::Slow(report))) => report.requests,
        Ok(Response::Error(error)) => return Err(error_reply(&error)),
        Ok(_) | Err(_) => return Err(Reply::Error("TRYAGAIN the node is stopping".to_owned())),
    };
    let reset_ms = frontend.slowlog_reset_ms.load(Ordering::Relaxed);
    requests.retain(|request| request.ended_ms > reset_ms);
    requests.sort_by_key(|request| Reverse(entry_id(request)));
    Ok(requests)
}

/// Returns an entry id that increases with time and is the same on all nodes, since tools deduplicate by it.
const fn entry_id(request: &SlowRequest) -> u64 {
    let micros = request.ended_ms.saturating_mul(1_000);
    micros.saturating_add(request.micros % 1_000)
}

/// Builds a `SLOWLOG` entry. The node and the user take the place of the client's address and name.
fn entry_reply(request: &SlowRequest) -> Reply {
    let number = |number: u64| Reply::Integer(number.try_into().unwrap_or(i64::MAX));
    let mut argv = vec![
        request.op.clone(),
        format_value(request.bucket.as_bytes()),
        format_value(&request.key),
    ];
    if !request.waited_for.is_empty() {
        argv.push(format!("waited for {}", request.waited_for.join(", ")));
    }
    argv.extend(request.error.clone());
    Reply::Array(vec![
        number(entry_id(request)),
        number(request.ended_ms / 1_000),
        number(request.micros),
        Reply::Array(argv.into_iter().map(Reply::bulk_text).collect()),
        Reply::bulk_text(&request.node),
        Reply::bulk_text(&request.user),
    ])
}
