//! Reads values on the command line that several subcommands take.

use std::time::Duration;

use crate::core::DatabaseName;
use crate::core::config::{UnitError, parse_duration};

pub fn duration(text: &str) -> Result<Duration, UnitError> {
    parse_duration(text)
}

pub fn database_name(text: &str) -> Result<DatabaseName, String> {
    DatabaseName::of_path(text).map_err(|error| error.to_string())
}
