//! A shopping cart that accepts items on both sides of a network partition, and loses none.
//!
//! Start a cluster with `quorate dev`, and run `quorate bucket create carts --mode document`. Then:
//! `cargo run --example cart -- anna milk eggs`

#![allow(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeMap;

use quorate_client::{Client, Profile, Result, TypedBucket};

/// A cart is a document that maps each item to its quantity, so concurrent changes merge automatically.
type Cart = BTreeMap<String, u32>;

async fn add_item_to_cart(carts: TypedBucket<Cart>, user: String, item: String) -> Result<()> {
    carts.patch(user, &Cart::from([(item, 1)])).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let user = arguments.next().ok_or("usage: cart USER [ITEM ...]")?;
    let client = Client::connect(&Profile::find()?).await?;
    let carts = client.bucket("carts").json::<Cart>();

    // Add each item in its own task, to simulate concurrent writes from several devices.
    let adding =
        arguments.map(|item| tokio::spawn(add_item_to_cart(carts.clone(), user.clone(), item)));
    for task in adding.collect::<Vec<_>>() {
        task.await??;
    }

    for item in carts.get(&user).await?.value.unwrap_or_default().keys() {
        println!("{item}");
    }
    client.close().await;
    Ok(())
}
