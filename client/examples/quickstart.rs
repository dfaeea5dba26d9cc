//! The program in the project's README: two writers change one cart at once, and both changes stay.
//!
//! Start a cluster with `quorate dev`, then: `cargo run --example quickstart`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeMap;

use quorate_client::{
    Client, ErrorCode, Profile, Result,
    admin::{BucketSettings, Mode},
};
use serde_json::json;

#[tokio::main]
async fn main() -> Result<()> {
    type Cart = BTreeMap<String, u32>;
    let client = Client::connect(&Profile::find()?).await?;
    // Documents are JSON objects that merge field by field.
    match client.admin().create_bucket("carts", BucketSettings::new().mode(Mode::Document)).await {
        Err(error) if error.code() != ErrorCode::Conflict => return Err(error),
        _ => {} // the bucket is new, or exists already
    }
    let carts = client.bucket("carts").json::<Cart>();
    carts.put("anna", Cart::from([("milk".to_owned(), 1)])).await?;
    let remove_milk = carts.patch("anna", &json!({"milk": null}));
    let add_tea = carts.patch("anna", &json!({"tea": 2}));
    tokio::try_join!(remove_milk, add_tea)?; // two writers, one key, no lock
    println!("{:?}", carts.get("anna").await?.value); // Some({"tea": 2})
    client.close().await;
    Ok(())
}
