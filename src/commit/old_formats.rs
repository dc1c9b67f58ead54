//! Reads what the daemon of release 0.4.0 records for a restart. No other module knows that format.

/// Turns version 1 of the record of a database's users, which has all fields but the version number, into a whole
/// record.
pub fn users(bytes: &[u8]) -> Vec<u8> {
    [bytes, &[1]].concat()
}

/// Serde functions for a field that follows a byte without any meaning, which is part of the stored format.
pub mod after_unused_byte {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<T: Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        (0_u8, value).serialize(to)
    }

    pub fn deserialize<'a, T: Deserialize<'a>, D: Deserializer<'a>>(
        from: D,
    ) -> Result<T, D::Error> {
        <(u8, T)>::deserialize(from).map(|(_, value)| value)
    }
}
