//! Writes many keys in a batch, and lists them as a stream.
//!
//! Start a cluster with `quorate dev`, then: `cargo run --example listing`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use futures_util::TryStreamExt;
use quorate_client::{Batch, Client, ErrorCode, Profile, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::connect(&Profile::find()?).await?;
    let bucket = client.bucket("default");

    // `if_absent` keeps a second run of this example from adding siblings to the same keys.
    let puts = (0..1_500).map(|n| bucket.put(format!("user/{n}"), "new").if_absent());
    if let Err(batch) = puts.collect::<Batch<_>>().await
        && batch.errors().any(|error| error.code() != ErrorCode::Conflict)
    {
        return Err(batch.into());
    }

    // The stream fetches a page at a time, so it needs little memory for any number of keys.
    let mut keys = bucket.keys().prefix("user/").stream();
    while let Some(key) = keys.try_next().await? {
        println!("{}", String::from_utf8_lossy(&key));
    }
    client.close().await;
    Ok(())
}
