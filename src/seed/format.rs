//! How a [`Seed`] is stored. No other module knows that there are several formats: format 2 has added the witness.

use serde::{Deserialize, Serialize};

use crate::error::{SeedError, damaged};
use crate::files::SEED_BYTES_MAX;
use crate::seed::Seed;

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

pub(crate) fn encode(seed: &Seed) -> Result<String, SeedError> {
    let text =
        serde_json::to_string_pretty(&Stored { format: FORMAT, seed }).map_err(damaged)? + "\n";
    if text.len() as u64 > SEED_BYTES_MAX { Err(SeedError::TooLarge) } else { Ok(text) }
}

pub(crate) fn decode(text: &str) -> Result<Seed, SeedError> {
    let Header { format } = serde_json::from_str(text).map_err(damaged)?;
    if format > FORMAT {
        return Err(SeedError::LaterVersion);
    }
    serde_json::from_str(text).map_err(damaged)
}
