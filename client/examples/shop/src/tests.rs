//! Tests of the shop, each with a cluster of its own.

use quorate_client::admin::{BucketSettings, Mode};
use quorate_test::TestCluster;

use super::*;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

async fn start_shop(nodes: usize) -> TestResult<TestCluster> {
    let cluster = TestCluster::start(nodes).await?;
    cluster.create_bucket("carts", BucketSettings::new().mode(Mode::Document).r(1).w(1)).await?;
    cluster.create_bucket("stock", BucketSettings::new().mode(Mode::Strong)).await?;
    Ok(cluster)
}

#[tokio::test]
async fn last_item_is_sold_once() -> TestResult {
    let cluster = start_shop(1).await?;
    let client = cluster.client();
    let stock = stock(&client);
    let (in_stock, delivered) = tokio::join!(wait_for_stock(&stock, "tea"), stock.put("tea", 1));
    in_stock.and(delivered)?;

    let buy = || take_one(&client, &stock, "tea");
    let (anna, ben) = tokio::join!(buy(), buy());
    assert_eq!(anna.and(ben), Err(ShopError::SoldOut));
    assert_eq!(stock.get("tea").await?.value, Some(0));
    Ok(())
}

#[tokio::test]
async fn carts_merge_after_a_partition() -> TestResult {
    let cluster = start_shop(3).await?;
    carts(&cluster.client()).put("anna", Cart::from([("milk".to_owned(), 1)])).w(3).await?;
    cluster.cut(&["n3"]).await;
    let (majority, minority) = (cluster.client_via(&["n1", "n2"]), cluster.client_via(&["n3"]));
    carts(&majority).update("anna", |_| Update::Put(Cart::new())).await?;
    add_to_cart(&carts(&minority), "anna", "tea").await?;
    // Stock needs a majority, so the isolated node sells nothing.
    let sale = take_one(&minority, &stock(&minority), "tea").await;
    assert!(matches!(sale, Err(ShopError::Store(_))));

    cluster.heal().await;
    let cart = carts(&cluster.client()).get("anna").await?.value;
    assert_eq!(cart, Some(Cart::from([("tea".to_owned(), 1)])), "the milk stays removed");
    Ok(())
}

#[tokio::test]
async fn sale_with_an_unknown_outcome_counts_once() -> TestResult {
    let cluster = start_shop(1).await?;
    let client = cluster.client();
    let stock = stock(&client);
    stock.put("tea", 10).await?;

    cluster.lose_next_response("stock");
    take_one(&client, &stock, "tea").await?;
    cluster.lose_next_request("stock");
    take_one(&client, &stock, "tea").await?;
    assert_eq!(stock.get("tea").await?.value, Some(8));
    Ok(())
}
