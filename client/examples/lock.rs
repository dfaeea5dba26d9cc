//! Three workers take turns with a lock in a strong bucket.
//!
//! Start a cluster with `quorate dev`, then: `cargo run --example lock`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use quorate_client::{
    Bucket, Client, ErrorCode, Profile, Result, Retry,
    admin::{BucketSettings, Mode},
};

/// The lock is free again after this time, if its holder has died.
const LEASE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(20);

/// Waits for the lock, and returns its fencing token: a number that is higher for each later holder.
async fn acquire(locks: &Bucket, name: &str, holder: String) -> Result<u64> {
    let new = locks.put(name, holder).if_absent().ttl(LEASE);
    let mut attempt = new.clone();
    loop {
        let error = match attempt.clone().send().await {
            Ok(written) => return Ok(written.version.expect("strong keys have versions")),
            Err(error) => error,
        };
        match error.retry() {
            // The outcome is unknown, so this worker may already hold the lock. A retry with the same
            // operation id returns the result of the earlier write.
            Retry::SameOperation(id) => attempt = attempt.op_id(id),
            Retry::AfterPause => {}
            Retry::Never | Retry::AfterReading if error.code() == ErrorCode::Conflict => {
                attempt = new.clone();
            }
            Retry::Never | Retry::AfterReading | _ => return Err(error),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn work(locks: Bucket, worker: u32) -> Result<()> {
    let token = acquire(&locks, "report", format!("worker {worker}")).await?;
    // A paused holder may still act after its lease has expired. So the protected resource must
    // refuse any fencing token that is lower than the highest it has seen.
    println!("{token} begins");
    tokio::time::sleep(PAUSE).await;
    println!("{token} ends");
    // Delete only our own version: if the lease has expired, another worker may hold the lock now.
    locks.delete("report").if_version(token).send().await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(&Profile::find()?).await?;
    let strong = BucketSettings::new().mode(Mode::Strong);
    match client.admin().create_bucket("locks", strong).await {
        Err(error) if error.code() != ErrorCode::Conflict => return Err(error.into()),
        _ => {}
    }
    let workers = [1, 2, 3].map(|worker| tokio::spawn(work(client.bucket("locks"), worker)));
    for worker in workers {
        worker.await??;
    }
    client.close().await;
    Ok(())
}
