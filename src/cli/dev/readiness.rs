//! Asks the nodes of `litefs-py dev` whether they are ready, and announces a ready cluster in `ready.json`.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use super::layout::{Node, replace_file};
use super::processes::Witness;
use crate::{Failure, file_failure};
use litefs_py_api::requests::CheckReadiness;
use litefs_py_api::{Address, Client, ClientError};

/// How long a node may take to say whether it is ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes a node, and returns why it is not ready, or `None` if it is. Without a majority, any answer counts as ready.
pub(super) async fn why_not_ready(node: &Node, has_majority: bool) -> Option<String> {
    let client = Client { address: Address::Tcp(node.api.to_string()), token: None };
    match client.receive_within(&CheckReadiness { lag: None }, PROBE_TIMEOUT).await {
        Ok(_) => None,
        Err(ClientError::Refused { message, .. }) => has_majority.then_some(message),
        Err(_) => Some("not up yet".to_owned()),
    }
}

/// The content of `DIR/ready.json`. Scripts and tests wait for this file, which is written when all nodes serve.
#[derive(Serialize)]
struct Ready<'a> {
    nodes: Vec<ReadyNode<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    witness: Option<ReadyWitness>,
}

#[derive(Serialize)]
struct ReadyWitness {
    pid: u32,
    address: String,
}

#[derive(Serialize)]
struct ReadyNode<'a> {
    name: &'a str,
    pid: u32,
    mount: std::path::PathBuf,
    api: String,
}

/// Writes `ready.json`. `nodes` has each node with the id of its process.
pub(super) fn write_ready_file<'a>(
    path: &Path,
    nodes: impl Iterator<Item = (&'a Node, u32)>,
    witness: Option<&Witness>,
) -> Result<(), Failure> {
    let witness = witness.and_then(|witness| {
        Some(ReadyWitness {
            pid: witness.process.as_ref()?.child.pid(),
            address: witness.address.to_string(),
        })
    });
    let nodes = nodes
        .map(|(node, pid)| ReadyNode {
            name: &node.name,
            pid,
            mount: node.mount(),
            api: format!("http://{}", node.api),
        })
        .collect();
    let text = serde_json::to_string_pretty(&Ready { nodes, witness })
        .map_err(|error| file_failure("write", path, &error))?;
    replace_file(path, &(text + "\n"))
}
