//! The program in the project's README: two writers add to one cart at once, and no item is lost.
//!
//! Start a cluster with `quorate dev`, then: `cargo run --example quickstart`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeSet;

use quorate_client::{Client, Profile, Result, Update};

#[tokio::main]
async fn main() -> Result<()> {
    type Cart = BTreeSet<String>;
    let client = Client::connect(&Profile::find()?).await?;
    // Concurrent versions of a cart merge by set union.
    let carts = client.bucket("default").json::<Cart>().merge_with(|a, b| &a | &b);
    let add = |item: &str| {
        let new = Cart::from([item.to_owned()]);
        carts.update("anna", move |cart| Update::Put(&cart.unwrap_or_default() | &new))
    };
    tokio::try_join!(add("milk"), add("tea"))?; // two writers, one key, no lock
    println!("{:?}", carts.get("anna").await?.value); // Some({"milk", "tea"})
    client.close().await;
    Ok(())
}
