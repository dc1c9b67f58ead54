//! How a [`Seed`] is stored. No other module knows that there are several formats: format 2 has added the witness.

use std::io::Read;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::error::{SeedError, damaged, failed};
use crate::files::SEED_BYTES_MAX;
use crate::seed::Seed;
use litefs_py_base::text;

const FORMAT: u32 = 2;

#[derive(Serialize)]
struct Stored<'a> {
    format: u32,
    #[serde(flatten)]
    seed: &'a Seed,
}

#[derive(Deserialize)]
struct Header {
    format: u32,
}

impl Seed {
    pub fn encode(&self) -> Result<String, SeedError> {
        let text = serde_json::to_string_pretty(&Stored { format: FORMAT, seed: self })
            .map_err(damaged)?
            + "\n";
        if text.len() as u64 > SEED_BYTES_MAX { Err(SeedError::TooLarge) } else { Ok(text) }
    }

    /// Reads no more than the limit, and accepts the encodings that editors save.
    pub fn read(file: impl Read, path: &Path) -> Result<Self, SeedError> {
        let mut bytes = Vec::new();
        file.take(SEED_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed("read", path))?;
        if bytes.len() as u64 > SEED_BYTES_MAX {
            return Err(SeedError::TooLarge);
        }
        Self::decode(&text::decode(&bytes).map_err(damaged)?)
    }

    pub fn decode(text: &str) -> Result<Self, SeedError> {
        let Header { format } = serde_json::from_str(text).map_err(damaged)?;
        if format > FORMAT {
            return Err(SeedError::LaterVersion);
        }
        serde_json::from_str(text).map_err(damaged)
    }
}
