//! A shopping cart that takes items on both sides of a partitioned network, and loses none.
//!
//! Start a cluster with `quorate dev`, then: `cargo run --example cart -- anna milk eggs`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeSet;

use quorate_client::{Bucket, Client, Profile, Result, Sibling};

type Cart = BTreeSet<String>;

/// Merges carts that were written concurrently into their union. No added item is lost, but a removed
/// item may reappear.
fn merge(siblings: impl IntoIterator<Item = Cart>) -> Cart {
    siblings.into_iter().flatten().collect()
}

async fn add(carts: Bucket, key: String, item: String) -> Result<()> {
    let with_item = |siblings| merge([merge(siblings), Cart::from([item.clone()])]);
    carts.update_json(key, with_item).send().await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let user = arguments.next().ok_or("usage: cart USER [ITEM ...]")?;
    let key = format!("cart/{user}");
    let client = Client::connect(&Profile::find()?).await?;
    let carts = client.bucket("default");

    // Add each item in its own task, to simulate concurrent writes from several devices.
    let adding = arguments.map(|item| tokio::spawn(add(carts.clone(), key.clone(), item)));
    for task in adding.collect::<Vec<_>>() {
        task.await??;
    }

    let got = carts.get(&key).send().await?;
    let siblings = got.siblings.iter().map(Sibling::json::<Cart>);
    for item in merge(siblings.collect::<Result<Vec<_>>>()?) {
        println!("{item}");
    }
    client.close().await;
    Ok(())
}
