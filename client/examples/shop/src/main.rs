//! A shop with carts that merge, and stock that is exact.

use quorate_client::{Client, Outcome, Profile, Resolved, Result, TypedBucket, Update};

type Cart = std::collections::BTreeMap<String, u32>;

/// A cart is a document with a field for each item, so changes to different items merge.
fn carts(client: &Client) -> TypedBucket<Cart> {
    client.bucket("carts").json()
}

/// Reads the cart, adds an item, writes it back, and returns the result.
async fn add_to_cart(carts: &TypedBucket<Cart>, user: &str, item: &str) -> Result<Cart> {
    let add = |cart: Option<Cart>| {
        let mut cart = cart.unwrap_or_default();
        *cart.entry(item.to_owned()).or_default() += 1;
        Update::Put(cart)
    };
    Ok(carts.update(user, add).await?.unwrap_or_default())
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum ShopError {
    #[error("sold out")]
    SoldOut,
    #[error(transparent)]
    Store(#[from] quorate_client::Error),
}

/// The bucket is strong, so a key never has siblings, and needs no merge function.
fn stock(client: &Client) -> TypedBucket<u32> {
    client.bucket("stock").json()
}

/// Takes exactly one of an item from stock, unless it is sold out.
async fn take_one(client: &Client, stock: &TypedBucket<u32>, item: &str) -> Result<(), ShopError> {
    let take = |count| match count {
        Some(count @ 1..) => Ok(Update::Put(count - 1)),
        _ => Err(ShopError::SoldOut),
    };
    loop {
        match stock.try_update(item, take).await {
            Err(ShopError::Store(error)) if error.outcome() == Outcome::Unknown => {
                if client.resolve(&error).await? == Resolved::Applied {
                    return Ok(());
                }
            }
            result => return result.map(drop),
        }
    }
}

/// Waits until an item is in stock.
async fn wait_for_stock(stock: &TypedBucket<u32>, item: &str) -> Result<()> {
    let mut counts = stock.watch(item);
    while let Some(count) = counts.next().await {
        if count?.value.is_some_and(|count| count > 0) {
            break;
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [user, item] = &arguments[..] else {
        return Err("expected two arguments: USER ITEM".into());
    };
    let client = Client::connect(&Profile::find()?).await?;
    let (carts, stock) = (carts(&client), stock(&client));

    wait_for_stock(&stock, item).await?;
    take_one(&client, &stock, item).await?;
    println!("{user} has {:?}", add_to_cart(&carts, user, item).await?);
    Ok(())
}

#[cfg(test)]
mod tests;
