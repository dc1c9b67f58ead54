//! The part of a definition that makes it a clone.

use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::systemd::Unit;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the original.
    pub name: String,
    /// Its directory, relative to the mount.
    pub directory: PathBuf,
    /// Its services, in the order of the clone's own.
    pub units: Vec<Unit>,
    /// Where each `--to` leads inside the clone.
    pub ports: Vec<InnerPort>,
    pub outbound: Outbound,
}

/// Whether a clone can open connections to anything but itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outbound {
    Blocked,
    Allowed,
}

/// A TCP port in the clone's own network, written as `PORT` or `SERVICE:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InnerPort {
    /// The service of a project.
    pub service: Option<String>,
    pub number: u16,
}

impl FromStr for InnerPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (service, number) = text.rsplit_once(':').unwrap_or(("", text));
        let number = number.parse().ok().filter(|number| *number != 0);
        Ok(Self {
            service: (!service.is_empty()).then(|| service.to_owned()),
            number: number.ok_or("write it as 8080, or as web:8080 for a project")?,
        })
    }
}

impl std::fmt::Display for InnerPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.service.iter().try_for_each(|service| write!(f, "{service}:"))?;
        write!(f, "{}", self.number)
    }
}
