//! The names of the files that carry a seed, and the limit for its size.

pub const SEED_FILE: &str = "litefs-py.seed";
pub const USER_DATA_FILE: &str = "user-data";
pub const IMAGE_FILE: &str = "seed.iso";

/// The limit for [`SEED_FILE`]. It is above what the largest projects take in Base64.
pub const SEED_BYTES_MAX: u64 = 32 << 20;
