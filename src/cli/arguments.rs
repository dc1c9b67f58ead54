//! Reads values on the command line that several subcommands take.

use std::time::Duration;

use crate::core::config::{UnitError, parse_duration};
use crate::core::{DatabaseName, NameError};

pub fn duration(text: &str) -> Result<Duration, UnitError> {
    parse_duration(text)
}

pub fn database_name(text: &str) -> Result<DatabaseName, NameError> {
    DatabaseName::of_path(text)
}
