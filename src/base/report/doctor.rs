//! The result of one check of `litefs-py doctor`.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// The verdict of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CheckState")]
#[serde(rename_all = "lowercase")]
pub enum State {
    Fine,
    /// A node runs, but not as well as it could, or not for much longer.
    Warning,
    /// A node cannot run.
    Wrong,
}

// One check, with what it has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    pub name: Cow<'static, str>,
    pub state: State,
    pub found: String,
    /// What to do about the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

impl Check {
    pub fn fine(name: &'static str, found: impl Into<String>) -> Self {
        Self { name: name.into(), state: State::Fine, found: found.into(), advice: None }
    }

    pub fn warning(
        name: &'static str,
        found: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            name: name.into(),
            state: State::Warning,
            found: found.into(),
            advice: Some(advice.into()),
        }
    }

    pub fn wrong(name: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            state: State::Wrong,
            found: found.into(),
            advice: Some(advice.into()),
        }
    }
}
