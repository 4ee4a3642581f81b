//! The program of `docs/getting-started.md`, which `tests/it/readme.rs` compares with it.

use tikv_client::{TransactionClient, TransactionOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = TransactionClient::new(vec!["127.0.0.1:2379"]).await?;
    let mut txn = client.begin_pessimistic().await?;
    txn.put("alice".to_owned(), "90").await?;
    txn.put("bob".to_owned(), "110").await?;
    txn.commit().await?;

    let mut txn = client.begin_pessimistic().await?;
    let balance = txn.get_for_update("alice".to_owned()).await?.ok_or("no account")?;
    txn.put("alice".to_owned(), (String::from_utf8(balance)?.parse::<i64>()? - 10).to_string()).await?;
    txn.commit().await?;

    let mut snapshot = client.snapshot(client.current_timestamp().await?, TransactionOptions::new_optimistic());
    for pair in snapshot.scan("a".to_owned().."c".to_owned(), 10).await? {
        let (key, value) = (Vec::from(pair.0), pair.1);
        println!("{} {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value));
    }
    Ok(())
}
