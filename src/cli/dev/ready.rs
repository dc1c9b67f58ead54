//! `DIR/ready.json`: scripts and tests wait for this file, which is written when all nodes serve.

use std::path::Path;

use serde::Serialize;

use super::files::replace;
use super::layout::Node;
use super::witness::Witness;
use crate::{Failure, file_failure};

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

pub fn write<'a>(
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
    replace(path, &(text + "\n"))
}
