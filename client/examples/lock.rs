//! Three workers take turns with a lock in a strong bucket.
//!
//! Start a cluster with `quorate dev`, then: `cargo run --example lock`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use quorate_client::{
    Bucket, Client, ErrorCode, Profile, Result,
    admin::{BucketSettings, Mode},
};

async fn work_while_holding_lock(locks: Bucket, worker: u32) -> Result<()> {
    let lock = locks.lock("report").holder(format!("worker {worker}")).acquire().await?;
    // A paused holder may still act after its lease has expired. So the protected resource must
    // reject any fencing token that is lower than the highest it has seen.
    println!("{} begins", lock.token());
    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(20)) => println!("{} ends", lock.token()),
        () = lock.lost() => println!("{} stops", lock.token()),
    }
    lock.release().await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(&Profile::find()?).await?;
    let strong = BucketSettings::new().mode(Mode::Strong);
    match client.admin().create_bucket("locks", strong).await {
        Err(error) if error.code() != ErrorCode::Conflict => return Err(error.into()),
        _ => {}
    }
    let workers = [1, 2, 3]
        .map(|worker| tokio::spawn(work_while_holding_lock(client.bucket("locks"), worker)));
    for worker in workers {
        worker.await??;
    }
    client.close().await;
    Ok(())
}
