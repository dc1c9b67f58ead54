//! The *floating address*: an IP address that is on the machine which runs the application, and that moves with it.
//!
//! A machine runs the application under a *grant*, a lease that its *guard* (the supervising process) renews twice a
//! second. At each renewal, the guard calls [`FloatingAddress::hold`], which adds the address with a lifetime that ends
//! with the lease. So the kernel removes the address even if the guard is killed.
//!
//! [`super::conflict`] uses [`FloatingAddress::find_lasting_conflict`] to make sure beforehand that no unrelated machine
//! has the address.
//!
//! # Rules
//!
//! - **The address ends with the lease.** The floating address lives no longer than the lease, is announced repeatedly,
//!   and is never the source of a new connection or the primary address of its network. Without this, the address
//!   survives a killed guard, and two machines answer for it, or a machine loses its own address.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::neighbours::{ConflictingHost, announce, find_conflicting_host, open_socket};
use super::netlink::{self, Address, AssignedAddress, Link};
use crate::blocking;
use crate::error::GuardError;
use litefs_py_mesh::client_source::allow_any_source;

/// The first renewals all announce the address to the network, so that other machines update their ARP caches even if a
/// broadcast is lost. After them, every tenth renewal does.
const FIRST_ANNOUNCEMENTS: u32 = 10;
const ANNOUNCEMENT_PERIOD: u32 = 10;

/// A renewal can fail because the network is being changed at that moment. Only this many in a row are an error.
const FAILURES_MAX: u32 = 10;

/// How long a machine that has lost its grant may still answer for the address. The kernel removes an address up to a
/// second after the end of its lifetime.
const LINGER_TIME: Duration = Duration::from_secs(2);

/// The value of `--address`. Without a prefix length, it takes that of the machine's own address in its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressSpec {
    pub ip: IpAddr,
    pub prefix_len: Option<u8>,
}

/// The error for a text that is no address which a machine could have.
#[derive(Debug, thiserror::Error)]
#[error("write an address of your network, such as 192.168.1.50/24 or fd00::50/64")]
pub struct BadAddress;

/// The address as a number, and its width in bits.
pub fn address_bits(ip: IpAddr) -> (u128, u8) {
    match ip {
        IpAddr::V4(ip) => (ip.to_bits().into(), 32),
        IpAddr::V6(ip) => (ip.to_bits(), 128),
    }
}

/// Whether `ip` is in the subnet of the address `own`.
fn is_in_network(ip: IpAddr, own: Address) -> bool {
    let (bits, width) = address_bits(ip);
    let (own_bits, own_width) = address_bits(own.ip);
    let host_width = width.saturating_sub(own.prefix_len);
    width == own_width && (bits ^ own_bits).unbounded_shr(host_width.into()) == 0
}

impl std::fmt::Display for AddressSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let prefix = self.prefix_len.map_or_default(|len| format!("/{len}"));
        write!(f, "{}{prefix}", self.ip)
    }
}

impl FromStr for AddressSpec {
    type Err = BadAddress;

    fn from_str(text: &str) -> Result<Self, BadAddress> {
        let (ip, prefix_len) =
            text.split_once('/').map_or((text, None), |(ip, len)| (ip, Some(len)));
        let ip: IpAddr = ip.parse().map_err(|_| BadAddress)?;
        let prefix_len = prefix_len.map(str::parse).transpose().map_err(|_| BadAddress)?;
        let is_special = ip.is_unspecified() || ip.is_multicast() || ip.is_loopback();
        let has_bad_prefix = prefix_len.is_some_and(|len| !(1..=address_bits(ip).1).contains(&len));
        if is_special || has_bad_prefix { Err(BadAddress) } else { Ok(Self { ip, prefix_len }) }
    }
}

/// Finds among `all` addresses of the machine its regular one in the subnet of the floating `ip`. It looks only at
/// `interface`, if that is given. The narrowest subnet wins.
fn own_address(all: &[AssignedAddress], ip: IpAddr, interface: Option<u32>) -> Option<Address> {
    let is_candidate = |own: &Address| {
        own.ip != ip
            && is_in_network(ip, *own)
            && interface.is_none_or(|index| index == own.interface)
    };
    all.iter().map(|own| own.address).filter(is_candidate).max_by_key(|own| own.prefix_len)
}

/// The present state of the floating address's interface.
struct LinkState {
    link: Link,
    /// The interface has a regular address in the floating address's subnet, and with it a route to that subnet.
    has_own_address: bool,
}

/// A floating address that this machine can take, with the interface for it.
pub struct FloatingAddress {
    ip: IpAddr,
    prefix_len: u8,
    /// The name of the interface. It is looked up each time, because an interface that is made anew has another index.
    interface: String,
    /// The user has named the interface, so it needs no address of its own in that network.
    is_named: bool,
    /// The number of renewals since the address was added, or since the interface got its carrier.
    renewals: AtomicU32,
    /// The number of renewals in a row that have failed.
    failures: AtomicU32,
}

impl FloatingAddress {
    /// Finds the interface, and checks that this process may manage addresses. It does not add the address.
    pub fn new(
        AddressSpec { ip, prefix_len }: AddressSpec,
        interface: Option<&str>,
    ) -> Result<Self, GuardError> {
        let failed = |source| GuardError::Address { address: ip, source };
        let socket = open_socket(ip).map_err(failed)?;
        // The index of the interface that the user has named, if any.
        let named = match interface.map(|name| rustix::net::netdevice::name_to_index(&socket, name))
        {
            Some(Ok(index)) => Some(index),
            Some(Err(_)) => return Err(GuardError::NoInterface(ip)),
            None => None,
        };
        let all = netlink::addresses().map_err(failed)?;
        // A permanent address belongs to the machine's configuration. A guard adds only addresses with a lifetime.
        if all.iter().any(|own| own.address.ip == ip && own.is_permanent) {
            return Err(GuardError::AddressInUse(ip));
        }
        let own = own_address(&all, ip, named);
        let interface =
            named.or(own.map(|own| own.interface)).ok_or(GuardError::NoInterface(ip))?;
        let prefix_len = prefix_len.or(own.map(|own| own.prefix_len)).unwrap_or(address_bits(ip).1);
        let address = Address { interface, ip, prefix_len };
        // This call tests for `CAP_NET_ADMIN`, and does no harm.
        address.forget_neighbour().map_err(failed)?;
        let name = rustix::net::netdevice::index_to_name(&socket, interface);
        Ok(Self {
            ip,
            prefix_len,
            interface: name.map_err(|_| GuardError::NoInterface(ip))?,
            is_named: named.is_some(),
            renewals: AtomicU32::new(0),
            failures: AtomicU32::new(0),
        })
    }

    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    fn link_state(&self) -> io::Result<LinkState> {
        let link = netlink::link(&self.interface)?;
        let own = own_address(&netlink::addresses()?, self.ip, Some(link.index));
        Ok(LinkState { link, has_own_address: own.is_some() })
    }

    /// Why clients could not reach the address on this machine. Returns `None` if they could.
    pub fn obstacle(&self) -> Option<String> {
        let what = match self.link_state() {
            Err(error) => format!("cannot be found ({error})"),
            Ok(state) if !state.link.has_carrier => "has no carrier".to_owned(),
            Ok(state) if !state.has_own_address && !self.is_named => {
                format!("has no address in the network of {}", self.ip)
            }
            Ok(_) => return None,
        };
        Some(format!("the interface {} {what}", self.interface))
    }

    fn failed(&self, source: io::Error) -> GuardError {
        GuardError::Address { address: self.ip(), source }
    }

    /// Lets the connections of this listener send after the address has gone. Otherwise a client that waits for an
    /// answer would get neither that nor the end of its connection.
    pub fn keep_answering(&self, listener: impl AsFd) -> Result<(), GuardError> {
        allow_any_source(listener.as_fd()).map_err(|error| self.failed(error))
    }

    /// Asks the network whether another machine answers for the address. A link that is not like Ethernet cannot be
    /// asked, and gives `None`.
    async fn find_conflict(&self) -> Result<Option<ConflictingHost>, GuardError> {
        let Ok(Link { index, hardware: Some(hardware), .. }) = netlink::link(&self.interface)
        else {
            return Ok(None);
        };
        let ip = self.ip;
        let found = blocking::run(move || find_conflicting_host(ip, index, hardware)).await;
        found.map_err(|error| self.failed(error))
    }

    /// Like [`Self::find_conflict`], but a machine counts only if it still answers after [`LINGER_TIME`]. So the
    /// machine that has just stopped running the application is ignored.
    pub async fn find_lasting_conflict(&self) -> Result<Option<ConflictingHost>, GuardError> {
        if self.find_conflict().await?.is_none() {
            return Ok(None);
        }
        tokio::time::sleep(LINGER_TIME).await;
        self.find_conflict().await
    }

    /// Fails if another machine has the address.
    pub async fn check_free(&self) -> Result<(), GuardError> {
        match self.find_conflict().await? {
            Some(_) => Err(GuardError::AddressInUse(self.ip)),
            None => Ok(()),
        }
    }

    /// Keeps the address on this machine for at most `time`. It is added again each time, because systemd-networkd
    /// removes addresses that it does not know.
    pub fn hold(&self, time: Duration) -> Result<(), GuardError> {
        // The kernel looks at lifetimes only once a second (`check_lifetime`, net/ipv4/devinet.c), so this rounds down.
        let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX - 1);
        if seconds == 0 {
            return Ok(());
        }
        let Err(error) = self.renew(seconds) else {
            self.failures.store(0, Ordering::Relaxed);
            return Ok(());
        };
        let failures = self.failures.fetch_add(1, Ordering::Relaxed) + 1;
        if failures >= FAILURES_MAX {
            return Err(self.failed(error));
        }
        tracing::debug!(%error, "the address was not renewed this time");
        Ok(())
    }

    /// Adds the address with this lifetime, and announces it if that is due.
    fn renew(&self, seconds: u32) -> io::Result<()> {
        // Unlike in `obstacle`, an interface without a carrier is usable, if it has a regular address in the subnet.
        let is_usable =
            |state: &LinkState| state.has_own_address || (self.is_named && state.link.has_carrier);
        // An interface that is missing or still being set up is left to its network manager, without the floating
        // address.
        let Some(LinkState { link, has_own_address }) = self.link_state().ok().filter(is_usable)
        else {
            return self.withdraw();
        };
        let address = Address { interface: link.index, ip: self.ip, prefix_len: self.prefix_len };
        let adds_route = !has_own_address;
        // `add` sets the address up so that it is neither a source of new connections nor the primary address.
        address.add(seconds, adds_route)?;
        // Nobody would hear an announcement now. They start from the beginning when the carrier is back.
        if !link.has_carrier {
            self.renewals.store(0, Ordering::Relaxed);
            return Ok(());
        }
        let renewals = self.renewals.fetch_add(1, Ordering::Relaxed);
        if (renewals < FIRST_ANNOUNCEMENTS || renewals.is_multiple_of(ANNOUNCEMENT_PERIOD))
            && let Some(hardware) = link.hardware
            && let Err(error) = announce(self.ip, link.index, hardware)
        {
            tracing::debug!(%error, "the address was not announced this time");
        }
        Ok(())
    }

    /// Removes the address from this machine, if it is there.
    pub fn remove(&self) -> Result<(), GuardError> {
        self.withdraw().map_err(|error| self.failed(error))
    }

    /// Removes the address from all interfaces. A permanent one stays, because that is not the guard's.
    fn withdraw(&self) -> io::Result<()> {
        self.renewals.store(0, Ordering::Relaxed);
        let all = netlink::addresses()?;
        let mut ours = all.iter().filter(|one| one.address.ip == self.ip && !one.is_permanent);
        ours.try_for_each(|one| one.address.remove())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_in_the_network_of_its_prefix() {
        let is_in = |ip: &str, own: &str, prefix_len| {
            is_in_network(
                ip.parse().unwrap(),
                Address { interface: 1, ip: own.parse().unwrap(), prefix_len },
            )
        };
        assert!(is_in("10.0.0.50", "10.0.0.1", 24) && !is_in("10.0.1.50", "10.0.0.1", 24));
        assert!(is_in("fd00::50", "fd00::1", 64) && !is_in("fd01::50", "fd00::1", 64));
        assert!(!is_in("::a00:32", "10.0.0.1", 24) && !is_in("10.0.0.2", "10.0.0.1", 32));
    }

    #[test]
    fn only_an_address_that_a_machine_can_have_is_accepted() {
        assert!(
            ["10.0.0.50", "10.0.0.50/24", "fd00::50/64"]
                .iter()
                .all(|text| text.parse::<AddressSpec>().is_ok())
        );
        for text in [
            "",
            "web",
            "10.0.0.50/33",
            "10.0.0.50/0",
            "10.0.0.50/",
            "0.0.0.0",
            "127.0.0.2",
            "ff02::1",
        ] {
            assert!(text.parse::<AddressSpec>().is_err(), "{text}");
        }
    }
}
