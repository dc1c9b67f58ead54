//! Keeps the [`Rules`] of one application in the kernel, in tables of nftables that are its own.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::control_groups::{ControlGroup, OwnGroup};
use super::networks::Addresses;
use super::rules::{ANSWERS_CHAIN, Families, Rules, removal, table_name};
use super::starts::Starts;
use crate::address::netlink::last_interface;
use crate::blocking;
use crate::observation::{Port, Protocol};
use crate::payload::Payload;
use crate::settings::Settings;
use crate::systemd::Units;
use crate::tool;

/// A connection on localhost is made at once, unless a rule drops its first packet.
const SELF_TEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Why this process cannot have a firewall.
pub fn obstacle() -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        Some("the guard does not run as root")
    } else if !tool::is_installed("nft".as_ref()) {
        Some("nftables is not installed")
    } else {
        None
    }
}

/// What has to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Clients,
    /// The instance's own connections wait too, because they can bring it work, as those of a tunnel or to a queue do.
    ClientsAndAnswers,
}

/// Runs a script of `nft`. Blocks.
fn run(script: String) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    // If nft ends early, its own error says why.
    std::thread::Builder::new().spawn(move || writer.write_all(script.as_bytes()))?;
    let output = tool::command("nft").args(["--file", "-"]).stdin(reader).output()?;
    if output.status.success() {
        return Ok(());
    }
    // The lines after the first one only point at the place.
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("nft has failed: {}", said.lines().next().unwrap_or_default())))
}

/// Whether a counter in this listing is above zero.
fn has_counted(listing: &str) -> bool {
    listing.split("counter packets ").skip(1).any(|rest| !rest.starts_with("0 "))
}

/// Blocks.
fn remove_tables(application: &str, families: &[&str]) {
    let script = families.iter().map(|it| removal(it, &table_name(application))).collect();
    if !families.is_empty()
        && let Err(error) = run(script)
    {
        tracing::warn!("cannot open the ports of {application}: {error}");
    }
}

/// Removes the tables that a killed guard may have left. Blocks.
pub fn remove(application: &str) {
    if obstacle().is_some() {
        return;
    }
    let table = table_name(application);
    // Listing them is much quicker than a change. It fails on a kernel without nftables.
    let tables = tool::output(tool::command("nft").args(["list", "tables"])).unwrap_or_default();
    let is_there = |family: &&str| tables.lines().any(|it| it == format!("table {family} {table}"));
    let families: Vec<_> = ["inet", "bridge"].into_iter().filter(is_there).collect();
    remove_tables(application, &families);
}

pub struct Firewall {
    application: String,
    payload: Arc<Payload>,
    own_group: OwnGroup,
    /// What the kernel has.
    rules: Rules,
    /// The families of its tables. A script holds the lock, because it goes on when its caller is cancelled.
    installed: Arc<Mutex<Families>>,
    hold: Hold,
    /// Only services have them, while their answers are held.
    starts: Option<Starts>,
}

impl Firewall {
    /// Closes these ports of the machine, all other ports of the instance's programs, and those of its containers.
    pub async fn install(
        settings: &Settings,
        payload: &Arc<Payload>,
        ports: BTreeSet<Port>,
        hold: Hold,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle() {
            return Err(io::Error::other(why));
        }
        let mut rules = Rules { listen: settings.listen.clone(), ports, ..Rules::default() };
        if payload.project().is_some() {
            let docker = blocking::run(|| Ok(ControlGroup::of_docker())).await?;
            rules.docker = Some(docker.ok_or(io::Error::other("Docker has no control group"))?);
            rules.last_interface = last_interface()?;
            let seen =
                payload.mode.observation().into_iter().flat_map(|it| it.ports.values().flatten());
            rules.container_udp_ports =
                seen.filter(|it| it.protocol == Protocol::Udp).map(|it| it.number).collect();
        }
        let own_group = blocking::run(OwnGroup::enter).await?;
        // In a container, a kernel before 6.12 does not recognise the groups, and would keep the health check out too.
        let test_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let test_address = test_listener.local_addr()?;
        rules.ports.insert(Port::new(test_address.ip(), test_address.port(), Protocol::Tcp));
        let (application, payload) = (settings.name.clone(), Arc::clone(payload));
        let has_starts = hold == Hold::ClientsAndAnswers && payload.units().is_some();
        let starts = has_starts.then(|| Starts::listen(&application)).transpose()?;
        let installed = Arc::default();
        let mut firewall = Self { application, payload, own_group, rules, installed, hold, starts };
        let rules = firewall.wanted_rules().await?;
        firewall.load(rules).await?;
        let connect = move || TcpStream::connect_timeout(&test_address, SELF_TEST_TIMEOUT);
        if blocking::run(connect).await.is_err() {
            firewall.uninstall().await;
            return Err(io::Error::other("the firewall does not recognise the guard"));
        }
        Ok(firewall)
    }

    /// The rules for the control groups and the containers that the instance has now.
    async fn wanted_rules(&self) -> io::Result<Rules> {
        let mut rules = self.rules.clone();
        rules.holds_answers = self.hold == Hold::ClientsAndAnswers;
        if let Some((project, (model, _))) = self.payload.planned_project() {
            rules.containers = Addresses::of(project, &model.config).await?;
            // A table that exists has to be kept up to date, and removed in the end.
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
        rules.groups = blocking::run(find_groups).await?;
        rules.groups.push(self.own_group.group.clone());
        Ok(rules)
    }

    async fn installed(&self) -> OwnedMutexGuard<Families> {
        Arc::clone(&self.installed).lock_owned().await
    }

    async fn load(&mut self, rules: Rules) -> io::Result<()> {
        let script = rules.script(&table_name(&self.application));
        let (families, mut installed) = (rules.families(), self.installed().await);
        blocking::run(move || run(script).map(|()| *installed = families)).await?;
        self.rules = rules;
        Ok(())
    }

    /// Returns when a service is about to start, and waits for [`Self::renew`].
    pub async fn until_start(&mut self) {
        match &mut self.starts {
            Some(starts) => starts.next().await,
            None => std::future::pending().await,
        }
    }

    /// Admits the parts of the instance that have started meanwhile. If that fails, they only wait for the next call.
    pub async fn renew(&mut self) {
        let Ok(rules) = self.wanted_rules().await else { return };
        if rules != self.rules
            && let Err(error) = self.load(rules).await
        {
            tracing::debug!(%error, "the firewall stays as it is");
        } else if let Some(starts) = &mut self.starts {
            starts.release();
        }
    }

    /// The answers to the instance's own connections pass from now on.
    pub async fn admit_answers(&mut self) {
        self.hold = Hold::Clients;
        self.starts = None;
        self.renew().await;
    }

    /// Whether an answer has been dropped since the last change of the rules. Fails if somebody has removed the tables, as a
    /// reload of the machine's own firewall does.
    pub async fn has_held_answer(&self) -> io::Result<bool> {
        let table = table_name(&self.application);
        let mut listing = String::new();
        let families = *self.installed().await;
        for family in families {
            let mut list = tool::command("nft");
            list.args(["list", "chain", family, &table, ANSWERS_CHAIN]);
            let removed = |_| io::Error::other("its rules were removed from the firewall");
            listing += &tool::output_async(list).await.map_err(removed)?;
        }
        Ok(has_counted(&listing))
    }

    pub async fn uninstall(&self) {
        let (application, families) = (self.application.clone(), self.installed().await);
        // The work itself cannot fail.
        let _ = tokio::task::spawn_blocking(move || remove_tables(&application, *families)).await;
    }
}
