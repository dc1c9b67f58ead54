//! `DIR/ready.json`: scripts and tests wait for this file, which is written when all nodes serve.

use std::path::Path;

use serde::Serialize;

use super::files::replace;
use super::layout::Node;
use crate::{Failure, file_failure};

#[derive(Serialize)]
struct Ready<'a> {
    nodes: Vec<ReadyNode<'a>>,
}

#[derive(Serialize)]
struct ReadyNode<'a> {
    name: &'a str,
    pid: u32,
    mount: std::path::PathBuf,
    api: String,
}

pub fn write<'a>(path: &Path, nodes: impl Iterator<Item = (&'a Node, u32)>) -> Result<(), Failure> {
    let nodes = nodes
        .map(|(node, pid)| ReadyNode {
            name: &node.name,
            pid,
            mount: node.mount(),
            api: format!("http://{}", node.api),
        })
        .collect();
    let text = serde_json::to_string_pretty(&Ready { nodes })
        .map_err(|error| file_failure("write", path, &error))?;
    replace(path, &(text + "\n"))
}
