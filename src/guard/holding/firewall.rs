//! A temporary firewall that keeps clients from an application, in tables of nftables that are its own.
//!
//! The *guard*, the process that supervises the application, needs it while a new release is *on trial* (has not passed
//! its first health check). A failed release can then be rolled back without losing a client's writes. The guard also
//! uses it before a planned stop.
//!
//! 1. [`Firewall::install`] drops new connections to the application. During a trial, it can also block the *outbound*
//!    ones that the application opens itself (see [`BlockedTraffic`]).
//! 2. The guard and the application's own programs may still connect. The [`Rules`] recognise them by their control
//!    groups and their containers' addresses. Those appear only as the application starts, so the guard keeps calling
//!    [`Firewall::update_rules`]. [`WaitingStarts`] delays each start of a systemd service until the rules include it.
//! 3. [`Firewall::uninstall`] opens the ports again.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::control_groups::{ControlGroup, OwnGroup};
use super::networks::Addresses;
use super::rules::{ANSWERS_CHAIN, Families, Rules, removal_script, table_name};
use super::waiting_starts::WaitingStarts;
use crate::address::netlink::last_interface;
use crate::blocking;
use crate::observation::{Port, Protocol};
use crate::payload::Payload;
use crate::settings::Settings;
use crate::systemd::Units;
use crate::tool;

/// A connection on localhost is made at once, unless a rule drops its first packet.
const SELF_TEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Why this process cannot have a firewall. Returns `None` if it can.
pub fn obstacle() -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        Some("the guard does not run as root")
    } else if !tool::is_installed("nft".as_ref()) {
        Some("nftables is not installed")
    } else {
        None
    }
}

/// Which traffic the firewall holds back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockedTraffic {
    /// New connections to the application.
    Inbound,
    /// Also the connections that the application opens itself, whose replies are dropped. Those can bring it work without
    /// any client, for example from a tunnel or a queue.
    InboundAndOutbound,
}

/// Runs a script of `nft`. This call blocks.
fn run_nft(script: String) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    // A failed write is ignored. It means that nft has ended early, and its own error says why.
    std::thread::Builder::new().spawn(move || writer.write_all(script.as_bytes()))?;
    let output = tool::command("nft").args(["--file", "-"]).stdin(reader).output()?;
    if output.status.success() {
        return Ok(());
    }
    // The lines after the first one only point at the position in the script.
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("nft has failed: {}", stderr.lines().next().unwrap_or_default())))
}

/// Whether a counter in this output of `nft list` is above zero.
fn has_counted(listing: &str) -> bool {
    listing.split("counter packets ").skip(1).any(|rest| !rest.starts_with("0 "))
}

/// Removes the application's tables of these families. A failure is only logged. This call blocks.
fn remove_tables(application: &str, families: &[&str]) {
    let script =
        families.iter().map(|family| removal_script(family, &table_name(application))).collect();
    if !families.is_empty()
        && let Err(error) = run_nft(script)
    {
        tracing::warn!("cannot open the ports of {application}: {error}");
    }
}

/// Removes the tables that a killed guard may have left. This call blocks.
pub fn remove_leftover_tables(application: &str) {
    if obstacle().is_some() {
        return;
    }
    let table = table_name(application);
    // Listing them is much quicker than a change. It fails on a kernel without nftables.
    let tables = tool::output(tool::command("nft").args(["list", "tables"])).unwrap_or_default();
    let is_there =
        |family: &&str| tables.lines().any(|line| line == format!("table {family} {table}"));
    let families: Vec<_> = ["inet", "bridge"].into_iter().filter(is_there).collect();
    remove_tables(application, &families);
}

/// The installed firewall of one application. It stays in the kernel until [`Self::uninstall`].
pub struct Firewall {
    application: String,
    /// The command, the units or the Compose project whose programs are admitted.
    payload: Arc<Payload>,
    /// The control group of the guard, whose health checks are admitted.
    own_group: OwnGroup,
    /// The rules that the kernel has at present.
    rules: Rules,
    /// The address families in which the kernel has a table of this firewall. The thread that runs `nft` holds this lock,
    /// because it goes on when its async caller is cancelled, and the next call has to wait for it.
    installed_families: Arc<Mutex<Families>>,
    blocked: BlockedTraffic,
    /// It is `None` unless the application is a systemd service, and outbound connections are blocked.
    waiting_starts: Option<WaitingStarts>,
}

/// The parts of the rules that never change while the firewall is installed.
async fn fixed_rules(
    settings: &Settings,
    payload: &Payload,
    ports: BTreeSet<Port>,
) -> io::Result<Rules> {
    // The guard's own ports stay open, because it holds their clients back by itself.
    let mut rules = Rules {
        guard_ports: settings.listen_addresses.clone(),
        closed_ports: ports,
        ..Rules::default()
    };
    if payload.project().is_some() {
        // Docker's proxy may still reach the containers.
        let docker = blocking::run(|| Ok(ControlGroup::for_docker())).await?;
        rules.docker_cgroup = Some(docker.ok_or(io::Error::other("Docker has no control group"))?);
        // An interface with a higher index than any present one may be a network that Docker makes for the project.
        rules.last_interface = last_interface()?;
        // UDP has no opening packet to drop, so the rules need the port numbers, which `litefs-py app add` has observed.
        let observation = payload.mode.observation();
        let observed_ports =
            observation.into_iter().flat_map(|observed| observed.ports.values().flatten());
        rules.container_udp_ports = observed_ports
            .filter(|port| port.protocol == Protocol::Udp)
            .map(|port| port.number)
            .collect();
    }
    Ok(rules)
}

impl Firewall {
    /// Closes these ports of the machine, all other ports of the application's programs, and those of its containers.
    /// Fails if that cannot be done, or would keep the guard out too.
    pub async fn install(
        settings: &Settings,
        payload: &Arc<Payload>,
        ports: BTreeSet<Port>,
        blocked: BlockedTraffic,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle() {
            return Err(io::Error::other(why));
        }

        let mut rules = fixed_rules(settings, payload, ports).await?;
        // Unless the guard is a service, this moves it into a new control group, which the rules can then name.
        let own_group = blocking::run(OwnGroup::enter).await?;

        // One more port is closed for `self_test`. It stays in the rules until the firewall is removed.
        let test_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let test_address = test_listener.local_addr()?;
        rules.closed_ports.insert(Port::new(test_address.ip(), test_address.port(), Protocol::Tcp));

        let (application, payload) = (settings.name.clone(), Arc::clone(payload));
        let delays_starts =
            blocked == BlockedTraffic::InboundAndOutbound && payload.units().is_some();
        let waiting_starts =
            delays_starts.then(|| WaitingStarts::listen(&application)).transpose()?;
        let installed_families = Arc::default();
        let mut firewall = Self {
            application,
            payload,
            own_group,
            rules,
            installed_families,
            blocked,
            waiting_starts,
        };
        let rules = firewall.wanted_rules().await?;
        firewall.load(rules).await?;
        firewall.self_test(test_address).await?;
        Ok(firewall)
    }

    /// Removes the firewall and fails unless the guard can connect to this closed port. In a container, a kernel before
    /// 6.12 does not recognise the control groups, and would keep the guard's health check out too.
    async fn self_test(&self, test_address: std::net::SocketAddr) -> io::Result<()> {
        let connect = move || TcpStream::connect_timeout(&test_address, SELF_TEST_TIMEOUT);
        if blocking::run(connect).await.is_err() {
            self.uninstall().await;
            return Err(io::Error::other("the firewall does not recognise the guard"));
        }
        Ok(())
    }

    /// The rules for the control groups and the containers that the application has now.
    async fn wanted_rules(&self) -> io::Result<Rules> {
        let mut rules = self.rules.clone();
        rules.blocks_outbound = self.blocked == BlockedTraffic::InboundAndOutbound;
        if let Some((project, (model, _))) = self.payload.project_with_layout() {
            rules.containers = Addresses::for_project(project, &model.config).await?;
            // A network that is shared with other projects needs a second table, of the family `bridge`. The flag is never
            // cleared, because once that table exists, it has to be kept up to date, and removed in the end.
            rules.containers.is_shared |= self.rules.containers.is_shared;
        }
        let payload = Arc::clone(&self.payload);
        let find_groups = move || {
            let mut names = Vec::new();
            for unit in payload.units().into_iter().flat_map(Units::all) {
                names.push(unit.show("ControlGroup")?.get("ControlGroup").to_owned());
            }
            names.extend(payload.project().map(|project| project.cgroup.parent.clone()));
            Ok(names.iter().filter_map(|name| ControlGroup::named(name)).collect())
        };
        rules.admitted_cgroups = blocking::run(find_groups).await?;
        rules.admitted_cgroups.push(self.own_group.group.clone());
        Ok(rules)
    }

    /// Waits until no `nft` script is running, and locks the list of the installed families.
    async fn lock_families(&self) -> OwnedMutexGuard<Families> {
        Arc::clone(&self.installed_families).lock_owned().await
    }

    /// Replaces the tables in the kernel by these rules.
    async fn load(&mut self, rules: Rules) -> io::Result<()> {
        let script = rules.script(&table_name(&self.application));
        let new_families = rules.families();
        let mut installed_families = self.lock_families().await;
        blocking::run(move || {
            run_nft(script)?;
            *installed_families = new_families;
            Ok(())
        })
        .await?;
        self.rules = rules;
        Ok(())
    }

    /// Returns when a service is about to start. The service then waits for the next [`Self::update_rules`].
    pub async fn accept_waiting_start(&mut self) {
        match &mut self.waiting_starts {
            Some(starts) => starts.accept_one().await,
            None => std::future::pending().await,
        }
    }

    /// Adds the control groups and containers that have appeared since the last call, and then lets the waiting
    /// services start. After a failure, they keep waiting for the next call.
    pub async fn update_rules(&mut self) {
        let Ok(rules) = self.wanted_rules().await else { return };
        if rules != self.rules
            && let Err(error) = self.load(rules).await
        {
            tracing::debug!(%error, "the firewall stays as it is");
            return;
        }
        if let Some(starts) = &mut self.waiting_starts {
            starts.release();
        }
    }

    /// Lets the application's outbound connections pass from now on.
    pub async fn allow_outbound(&mut self) {
        self.blocked = BlockedTraffic::Inbound;
        self.waiting_starts = None;
        self.update_rules().await;
    }

    /// Whether an outbound connection of the application has been blocked since the last change of the rules. Fails if
    /// somebody has removed the tables, as a reload of the machine's own firewall does.
    pub async fn has_blocked_outbound(&self) -> io::Result<bool> {
        let table = table_name(&self.application);
        let mut listing = String::new();
        let families = *self.lock_families().await;
        for family in families {
            let mut list = tool::command("nft");
            list.args(["list", "chain", family, &table, ANSWERS_CHAIN]);
            let removed = |_| io::Error::other("its rules were removed from the firewall");
            listing += &tool::output_async(list).await.map_err(removed)?;
        }
        Ok(has_counted(&listing))
    }

    /// Fails if somebody has removed the tables.
    pub async fn check_tables_exist(&self) -> io::Result<()> {
        self.has_blocked_outbound().await.map(drop)
    }

    /// Removes the tables, which opens the ports.
    pub async fn uninstall(&self) {
        let (application, families) = (self.application.clone(), self.lock_families().await);
        // `remove_tables` logs its own failure.
        let _ = tokio::task::spawn_blocking(move || remove_tables(&application, *families)).await;
    }
}
