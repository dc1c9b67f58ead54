//! `hiqlite-peer ID DIRECTORY SECONDS PORT...`: one node of three, with two ports for each. The leader makes small INSERTs
//! in its own process, and prints their rate.

use std::error::Error;
use std::time::{Duration, Instant};

use hiqlite::{Client, LogSync, Node, NodeConfig};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, id, directory, seconds, ports @ ..] = arguments.as_slice() else {
        return Err("usage: hiqlite-peer ID DIRECTORY SECONDS PORT...".into());
    };
    let nodes = (1..).zip(ports.as_chunks::<2>().0).map(|(id, [raft, api])| Node {
        id,
        addr_raft: format!("127.0.0.1:{raft}"),
        addr_api: format!("127.0.0.1:{api}"),
    });
    let config = NodeConfig {
        node_id: id.parse()?,
        nodes: nodes.collect(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: directory.clone().into(),
        // By default it answers before it has synced.
        wal_sync: LogSync::Immediate,
        secret_raft: "only for this benchmark".into(),
        secret_api: "only for this benchmark".into(),
        ..NodeConfig::default()
    };
    let client = hiqlite::start_node(config).await?;
    loop {
        let voters = client.metrics_db().await?.membership_config.voter_ids().count();
        if voters == ports.len() / 2 && client.is_leader_db().await {
            println!("rate {}", write(&client, Duration::from_secs_f64(seconds.parse()?)).await?);
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn write(client: &Client, time: Duration) -> Result<f64, hiqlite::Error> {
    client.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)", Vec::new()).await?;
    let began = Instant::now();
    let mut count = 0_u32;
    while began.elapsed() < time {
        client.execute("INSERT INTO t(x) VALUES ($1)", vec!["x".repeat(100).into()]).await?;
        count += 1;
    }
    Ok(f64::from(count) / began.elapsed().as_secs_f64())
}
