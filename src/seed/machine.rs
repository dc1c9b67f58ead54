//! Finds the machine of a seed that this program runs on, and gives it its SSH keys, its name and its address.

use std::fmt::Write;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::UdpSocket;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use crate::error::{SeedError, failed};
use crate::seed::{Machine, Seed};
use litefs_py_base::durable;

/// systemd-networkd takes the first file that matches a card. The number is below that of cloud-init's files.
const NETWORK_FILE: &str = "05-litefs-py-seed.network";

/// Returns the MAC addresses of this machine's network cards.
fn own_macs() -> Vec<String> {
    let cards = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let macs = cards.filter_map(|card| fs::read_to_string(card.path().join("address")).ok());
    macs.map(|mac| mac.trim().to_owned())
        .filter(|mac| mac.contains(|it| it != '0' && it != ':'))
        .collect()
}

/// Returns the seed's entry with the MAC address of one of this machine's cards, or else with one of its IP addresses.
pub fn identify(seed: &Seed) -> Result<&Machine, SeedError> {
    choose(&seed.machines, &own_macs(), |host| UdpSocket::bind((host, 0)).is_ok())
}

/// Implements [`identify`] for a machine with the cards `macs`. `is_own` says whether it has an address.
pub(crate) fn choose<'a>(
    machines: &'a [Machine],
    macs: &[String],
    is_own: impl Fn(&str) -> bool,
) -> Result<&'a Machine, SeedError> {
    // The MAC address counts first, because DHCP may have given this machine the address that another one is going to
    // take.
    let mut found: Vec<_> = machines
        .iter()
        .filter(|it| it.mac.as_ref().is_some_and(|mac| macs.contains(mac)))
        .collect();
    if found.is_empty() {
        found.extend(machines.iter().filter(|it| it.mac.is_none() && is_own(&it.host)));
    }
    match found[..] {
        [one] => Ok(one),
        [] => Err(SeedError::Input(format!(
            "no machine of the seed has this machine's address or MAC ({}); correct the seed, or the DHCP reservation",
            macs.join(", ")
        ))),
        [one, other, ..] => Err(SeedError::Input(format!(
            "this machine could be {} or {}; give --name",
            one.name, other.name
        ))),
    }
}

/// Adds the seed's SSH keys to those of the user root. `root` is the root directory of the machine.
pub fn authorize_keys(seed: &Seed, root: &Path) -> Result<(), SeedError> {
    let directory = root.join("root/.ssh");
    let name = "authorized_keys";
    let path = directory.join(name);
    let unwritable = failed("write", &path);
    let present = match fs::read_to_string(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(unwritable(error)),
        present => present.unwrap_or_default(),
    };
    let mut lines: Vec<&str> = present.lines().collect();
    let before = lines.len();
    lines.extend(
        seed.ssh_keys
            .iter()
            .map(String::as_str)
            .filter(|key| !present.lines().any(|it| it == *key)),
    );
    if lines.len() == before {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&directory).map_err(&unwritable)?;
    durable::write_with_mode(&directory, name, 0o600, (lines.join("\n") + "\n").as_bytes())
        .map_err(unwritable)
}

/// Writes the host name and, for a machine with `mac`, its network. Returns whether systemd-networkd has to reload.
pub fn configure(seed: &Seed, machine: &Machine, root: &Path) -> Result<bool, SeedError> {
    write(&root.join("etc"), "hostname", &format!("{}\n", machine.name))?;
    let Some(mac) = &machine.mac else { return Ok(false) };
    let Some(prefix) = machine.prefix else { return Ok(false) };
    let mut text = format!(
        "# From the seed of litefs-py.\n[Match]\nMACAddress={mac}\nType=ether\n\n[Network]\nAddress={}/{prefix}\n",
        machine.host
    );
    // Writing to a string cannot fail.
    let _ = match seed.gateway {
        Some(gateway) => writeln!(text, "Gateway={gateway}"),
        None => writeln!(text, "DHCP=ipv4"),
    };
    for server in if seed.dns.is_empty() { seed.gateway.as_slice() } else { &seed.dns } {
        let _ = writeln!(text, "DNS={server}");
    }
    write(&root.join("etc/systemd/network"), NETWORK_FILE, &text).map(|()| true)
}

/// Writes a file, unless it has this text already. It then keeps its time, so that systemd-networkd leaves the card
/// alone.
fn write(directory: &Path, name: &str, text: &str) -> Result<(), SeedError> {
    if fs::read_to_string(directory.join(name)).is_ok_and(|present| present == text) {
        return Ok(());
    }
    let path = directory.join(name);
    let unwritable = failed("write", &path);
    fs::create_dir_all(directory).map_err(&unwritable)?;
    durable::write_with_mode(directory, name, 0o644, text.as_bytes()).map_err(unwritable)
}
