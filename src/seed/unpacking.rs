//! Puts the project of a seed's application on a machine. A file beside it says from which seed it has come.

use std::fs;
use std::path::Path;

use crate::application::Application;
use crate::error::{SeedError, failed};
use crate::seed::Seed;
use litefs_py_base::durable;
use litefs_py_guard::Options;

impl Application {
    /// Writes the project to `root`, and returns the options with the paths that it has there. It writes it only once
    /// for each seed, so that the user can correct it in place.
    pub fn unpack(&self, root: &Path, seed: &Seed) -> Result<Options, SeedError> {
        let stamp = root.with_added_extension("seed-expiry");
        let version = seed.expires_seconds.to_string();
        let is_there = root.exists() && fs::read_to_string(&stamp).is_ok_and(|it| it == version);
        if !self.options.compose.is_empty() && !is_there {
            self.project.write(root)?;
            durable::write(&stamp, version.as_bytes()).map_err(failed("write", &stamp))?;
        }
        Ok(self.options.within(root))
    }
}
