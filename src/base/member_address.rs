//! Checks the name and the address of a member.

use std::net::IpAddr;

use crate::report::members::MemberRefusal;

/// Why the name or the address of a member is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error("{0:?} is not a valid name: use lower-case letters, digits and hyphens, at most 63")]
    Name(String),
    #[error("{address:?} is not a valid address: {why}")]
    Address { address: String, why: String },
}

impl From<MemberError> for MemberRefusal {
    fn from(error: MemberError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Checks the name and the address of a member.
pub fn check_member(name: &str, address: &str) -> Result<(), MemberError> {
    if !is_label(name) {
        return Err(MemberError::Name(name.to_owned()));
    }
    check_address(address)
}

/// Checks that other nodes could reach this address.
pub fn check_address(address: &str) -> Result<(), MemberError> {
    if is_address(address) {
        return Ok(());
    }
    let why = if let Some((_, rest)) = address.split_once("://") {
        format!("this is a URL; write {}", rest.trim_end_matches('/'))
    } else if address.parse::<std::net::Ipv6Addr>().is_ok() {
        "an IPv6 address goes in brackets, followed by the port: [IPv6]:port".to_owned()
    } else if is_address(&format!("{address}:1")) {
        format!("the port is missing; write {address}:4321, if it is the usual one")
    } else {
        "write host:port or [IPv6]:port".to_owned()
    };
    Err(MemberError::Address { address: address.to_owned(), why })
}

/// From where an address can be reached, judged by the address alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The address stands for all addresses of a machine, such as `0.0.0.0`, so nobody can connect to it.
    Nobody,
    ThisMachine,
    Others,
}

impl Reach {
    /// Judges the host in `host:port`.
    #[must_use]
    pub fn for_address(address: &str) -> Self {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        match ip.map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_unspecified() => Self::Nobody,
            Ok(ip) if ip.is_loopback() => Self::ThisMachine,
            Err(_) if host.eq_ignore_ascii_case("localhost") => Self::ThisMachine,
            _ => Self::Others,
        }
    }
}

fn is_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_host_valid = match host.strip_prefix('[') {
        Some(rest) => {
            rest.strip_suffix(']').is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok())
        }
        None => {
            !host.is_empty()
                && host.len() <= 253
                && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        }
    };
    is_host_valid
        && port.bytes().all(|b| b.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|p| p > 0)
}

/// Whether a name is valid as a DNS label (RFC 1123, 2.1). Names are part of the certificates.
pub fn is_label(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 63
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !name.starts_with('-')
        && !name.ends_with('-')
}
