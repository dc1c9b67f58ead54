//! Earlier names of items, for crates that still use them.

#[deprecated(note = "UpgradeClaim")]
pub type Turn = crate::upgrade::UpgradeClaim;
