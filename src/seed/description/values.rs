//! Checks the single values of a description. Each error says what to write instead.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::seed::Machine;
use litefs_py_base::member_address::Reach;
use litefs_py_base::member_address::check_address;
use litefs_py_base::text;
use litefs_py_config::parse_duration;
use litefs_py_guard::address_bits;

const VALIDITY_MAX: Duration = Duration::from_hours(366 * 24);

/// Parses `expires`, the time for which the seed is valid.
pub fn parse_validity(text: &str) -> Result<Duration, String> {
    let validity = parse_duration(text).map_err(|error| error.to_string())?;
    if (Duration::from_secs(1)..=VALIDITY_MAX).contains(&validity) {
        Ok(validity)
    } else {
        Err("a seed expires after at least 1s and at most 366d".into())
    }
}

/// Parses a machine's address. Returns the IP address or DNS name, and the length of the network prefix if one is given.
pub fn parse_host(text: &str) -> Result<(String, Option<u8>), String> {
    let (host, prefix) =
        text.split_once('/').map_or((text, None), |(host, bits)| (host, Some(bits)));
    let wrong = || {
        format!(
            "{text:?} is not an address: write 192.168.1.11, 192.168.1.11/24 or a DNS name, without a port"
        )
    };
    let (host, prefix) = if let Ok(ip) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        let bits = |bits: &str| {
            bits.parse().ok().filter(|it| (1..=address_bits(ip).1).contains(it)).ok_or_else(wrong)
        };
        (ip.to_string(), prefix.map(bits).transpose()?)
    } else if prefix.is_none()
        && host.rsplit('.').next().is_some_and(|top| top.starts_with(char::is_alphabetic))
        && check_address(&format!("{host}:1")).is_ok()
    {
        (host.to_ascii_lowercase(), None)
    } else {
        return Err(wrong());
    };
    if Reach::for_address(&format!("{host}:1")) == Reach::Others {
        Ok((host, prefix))
    } else {
        Err(format!(
            "the other machines cannot reach {host}; give the address that they connect to"
        ))
    }
}

/// Fails if the gateway is outside the network of a machine whose network the seed sets. A link-local one is always
/// valid.
pub fn check_gateway(gateway: IpAddr, machines: &[Machine]) -> Result<(), String> {
    let is_link_local = matches!(gateway, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let outside = machines.iter().find(|it| !is_link_local && it.is_outside_network(gateway));
    let Some(machine) = outside else { return Ok(()) };
    Err(format!("{gateway} is not in the network of {}", machine.name))
}

/// Returns a MAC address in lower case with colons. It also takes the form with hyphens, which Windows prints.
pub fn parse_mac_address(text: &str) -> Result<String, String> {
    let parts: Vec<_> = text.split([':', '-']).collect();
    let is_byte = |part: &&str| part.len() == 2 && part.bytes().all(|it| it.is_ascii_hexdigit());
    if parts.len() == 6 && parts.iter().all(is_byte) {
        return Ok(parts.join(":").to_ascii_lowercase());
    }
    Err(format!("{text:?} is not a MAC address, such as 52:54:00:12:34:56"))
}

/// Checks a line of `authorized_keys`, and returns it with plain spaces. A whole key begins with its own type, and
/// consists of fields with lengths (RFC 4253, 6.6).
pub fn parse_ssh_key(text: &str) -> Result<String, &'static str> {
    let is_key = |kind: &str, encoded: &str| {
        let bytes = STANDARD.decode(encoded).ok()?;
        let mut rest = &bytes[..];
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let (length, after) = rest.split_first_chunk()?;
            let (field, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            fields.push(field);
            rest = after;
        }
        Some(fields.len() > 1 && fields[0] == kind.as_bytes())
    };
    // Splitting also removes no-break spaces, which sshd does not know. One word of options may stand before the key.
    let words: Vec<_> = text.split_whitespace().collect();
    let start = words.windows(2).position(|it| is_key(it[0], it[1]) == Some(true));
    let is_options = |word: &str| word.contains(['=', '-']) || word == "restrict";
    if text.contains("PRIVATE KEY") {
        Err("this is a private key; give the line of the .pub file beside it")
    } else if !text.trim().contains(['\n', '\r'])
        && (start == Some(0) || (start == Some(1) && is_options(words[0])))
    {
        Ok(words.join(" "))
    } else {
        Err(
            "this is not a whole public key; paste the line of a file such as ~/.ssh/id_ed25519.pub",
        )
    }
}

/// Leaves the other profiles out of a file like `~/.aws/credentials`.
pub fn keep_default_profile(file: &[u8]) -> Vec<u8> {
    let text = text::decode(file).unwrap_or_default();
    text::default_section(&text).collect::<String>().into_bytes()
}
