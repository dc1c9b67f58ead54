//! A drill restores databases from the target, and throws the result away.
//!
//! The pages must have the checksum that the cluster had at that position, and SQLite must find the file sound.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::BackupError;
use super::layout::Catalog;
use super::restore::{Plan, Wanted, download};
use super::scratch::prepare_folder;
use super::target::Target;
use crate::core::{DatabaseName, Position};
use crate::store::{beside, find_corruption};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Findings {
    pub is_of_all: bool,
    /// How many databases were restored.
    pub proven: usize,
    /// What went wrong first.
    pub failure: Option<String>,
    /// The databases that need a new whole copy.
    pub damaged: Vec<DatabaseName>,
}

/// Restores all databases, or `only` these, into the folder `scratch`. `position_of`: where this node has a database
/// now, if it is a node.
pub fn drill(
    target: &Target,
    catalog: &Catalog,
    only: Option<&BTreeSet<DatabaseName>>,
    scratch: &Path,
    position_of: &dyn Fn(&DatabaseName) -> Option<Position>,
) -> Findings {
    let mut findings = Findings { is_of_all: only.is_none(), ..Findings::default() };
    let path = scratch.join(format!("drill-{:016x}", rand::random::<u64>()));
    for (name, line) in
        catalog.live().filter(|(name, _)| only.is_none_or(|only| only.contains(*name)))
    {
        let restored = Plan::new(target, catalog, name, Wanted::Newest).and_then(|plan| {
            if let Some(own) = position_of(name)
                .filter(|own| own.txid == plan.position.txid && *own != plan.position)
            {
                let why = format!("it leads to {}, and this node has {own}", plan.position);
                return Err(BackupError::Damaged { place: target.place(&line.folder(name)), why });
            }
            prepare_folder(scratch, plan.bytes())?;
            download(target, &plan, &path, &|_| {})
        });
        let failure = match &restored {
            Ok(_) => find_corruption(&path)
                .map(|why| format!("SQLite finds {name} damaged, as the cluster has it: {why}")),
            Err(error) => Some(error.to_string()),
        };
        for suffix in ["", ".bookmark"] {
            // Best effort: a node empties the folder when it starts.
            let _ = std::fs::remove_file(beside(&path, suffix));
        }
        findings.proven += usize::from(failure.is_none());
        findings.failure = findings.failure.or(failure);
        match restored {
            Err(error) if error.is_damage() => findings.damaged.push(name.clone()),
            // Each of the others would wait for the same failure.
            Err(BackupError::Storage { .. }) => break,
            _ => {}
        }
    }
    findings
}
