//! Rule 59: the address lives no longer than the grant, so the kernel removes it even if the guard is killed, and
//! no two machines answer for it.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::announce::{announce, open_socket};
use super::netlink::{self, Address, Link};
use super::probe::{Rival, find_rival};
use crate::blocking;
use crate::error::GuardError;
use litefs_py_mesh::client_source::allow_any_source;

/// The first renewals all announce the address, because a broadcast may be lost. After them, every tenth one does.
const FIRST_ANNOUNCEMENTS: u32 = 10;
const ANNOUNCEMENT_PERIOD: u32 = 10;

/// A renewal can fail because the network is being changed at that moment. Only this many in a row are an error.
const FAILURES_MAX: u32 = 10;

/// The address of a machine that has lost its grant stays for up to a second longer than its lifetime.
const LINGER_TIME: Duration = Duration::from_secs(2);

/// An address as the user gives it. Without a prefix length, it takes that of the machine's own address in its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressSpec {
    pub ip: IpAddr,
    pub prefix_len: Option<u8>,
}

#[derive(Debug, thiserror::Error)]
#[error("write an address of your network, such as 192.168.1.50/24 or fd00::50/64")]
pub struct BadAddress;

/// The address as a number, and its width.
pub fn address_bits(ip: IpAddr) -> (u128, u8) {
    match ip {
        IpAddr::V4(ip) => (ip.to_bits().into(), 32),
        IpAddr::V6(ip) => (ip.to_bits(), 128),
    }
}

fn is_in_network(ip: IpAddr, own: Address) -> bool {
    let (ours, len) = address_bits(ip);
    let (theirs, own_len) = address_bits(own.ip);
    len == own_len && (ours ^ theirs).unbounded_shr(len.saturating_sub(own.prefix_len).into()) == 0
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

/// The machine's own address in the network of `ip`, on this interface or on any.
fn own_address(all: &[(Address, bool)], ip: IpAddr, interface: Option<u32>) -> Option<Address> {
    let fits = |own: &Address| {
        own.ip != ip && is_in_network(ip, *own) && interface.is_none_or(|it| it == own.interface)
    };
    all.iter().map(|(own, _)| *own).filter(fits).max_by_key(|own| own.prefix_len)
}

pub struct FloatingAddress {
    ip: IpAddr,
    prefix_len: u8,
    /// The name is looked up each time, because an interface that is made anew has another index.
    interface: String,
    /// The user has named the interface, so it needs no address of its own in that network.
    is_named: bool,
    renewals: AtomicU32,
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
        let named = match interface.map(|name| rustix::net::netdevice::name_to_index(&socket, name))
        {
            Some(Ok(index)) => Some(index),
            Some(Err(_)) => return Err(GuardError::NoInterface(ip)),
            None => None,
        };
        let all = netlink::addresses().map_err(failed)?;
        if all.iter().any(|(own, is_permanent)| own.ip == ip && *is_permanent) {
            return Err(GuardError::AddressInUse(ip));
        }
        let own = own_address(&all, ip, named);
        let interface =
            named.or(own.map(|own| own.interface)).ok_or(GuardError::NoInterface(ip))?;
        let prefix_len = prefix_len.or(own.map(|own| own.prefix_len)).unwrap_or(address_bits(ip).1);
        let address = Address { interface, ip, prefix_len };
        // This needs CAP_NET_ADMIN, and does no harm.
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

    /// The interface as it is now, and whether it has an address of its own in the network.
    fn look(&self) -> io::Result<(Link, bool)> {
        let link = netlink::link(&self.interface)?;
        Ok((link, own_address(&netlink::addresses()?, self.ip, Some(link.index)).is_some()))
    }

    /// Why clients could not reach the address on this machine.
    pub fn obstacle(&self) -> Option<String> {
        let what = match self.look() {
            Err(error) => format!("cannot be found ({error})"),
            Ok((link, _)) if !link.has_carrier => "has no carrier".to_owned(),
            Ok((_, false)) if !self.is_named => {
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

    /// Another machine that answers for the address. Only a link like Ethernet can be asked.
    async fn rival(&self) -> Result<Option<Rival>, GuardError> {
        let Ok(Link { index, hardware: Some(hardware), .. }) = netlink::link(&self.interface)
        else {
            return Ok(None);
        };
        let ip = self.ip;
        let found = blocking::run(move || find_rival(ip, index, hardware)).await;
        found.map_err(|error| self.failed(error))
    }

    /// Another machine that answers for longer than the last active one would.
    pub async fn lasting_rival(&self) -> Result<Option<Rival>, GuardError> {
        if self.rival().await?.is_none() {
            return Ok(None);
        }
        tokio::time::sleep(LINGER_TIME).await;
        self.rival().await
    }

    /// Fails if another machine has the address.
    pub async fn check_free(&self) -> Result<(), GuardError> {
        self.rival().await?.map_or(Ok(()), |_| Err(GuardError::AddressInUse(self.ip)))
    }

    /// Keeps the address on this machine for at most `time`. It is added again each time, because systemd-networkd
    /// removes addresses that it does not know.
    pub fn hold(&self, time: Duration) -> Result<(), GuardError> {
        // The kernel looks at lifetimes only once a second (`check_lifetime`, net/ipv4/devinet.c), so this rounds down.
        let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX - 1);
        if seconds == 0 {
            return Ok(());
        }
        match self.renew(seconds) {
            Ok(()) => self.failures.store(0, Ordering::Relaxed),
            Err(error) if self.failures.fetch_add(1, Ordering::Relaxed) + 1 >= FAILURES_MAX => {
                return Err(self.failed(error));
            }
            Err(error) => tracing::debug!(%error, "the address was not renewed this time"),
        }
        Ok(())
    }

    fn renew(&self, seconds: u32) -> io::Result<()> {
        let is_usable =
            |(link, has_own): &(Link, bool)| *has_own || (self.is_named && link.has_carrier);
        // An interface that is being set up is left to its network manager.
        let Some((link, has_own)) = self.look().ok().filter(is_usable) else {
            return self.withdraw();
        };
        let address = Address { interface: link.index, ip: self.ip, prefix_len: self.prefix_len };
        address.add(seconds, !has_own)?;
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

    pub fn remove(&self) -> Result<(), GuardError> {
        self.withdraw().map_err(|error| self.failed(error))
    }

    fn withdraw(&self) -> io::Result<()> {
        self.renewals.store(0, Ordering::Relaxed);
        let all = netlink::addresses()?;
        let mut ours = all.iter().filter(|(one, is_permanent)| one.ip == self.ip && !is_permanent);
        ours.try_for_each(|(one, _)| one.remove())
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
