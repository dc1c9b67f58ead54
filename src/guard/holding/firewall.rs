//! Keeps the [`Rules`] of one application in the kernel, in tables of nftables that are its own.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use super::control_groups::{ControlGroup, OwnGroup};
use super::networks::Addresses;
use super::rules::{Rules, removal, table_name};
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

/// Removes the tables that a killed guard may have left. Blocks.
pub fn remove(application: &str) {
    if obstacle().is_some() {
        return;
    }
    let table = table_name(application);
    // Listing them is much quicker than a change. It fails on a kernel without nftables.
    let tables = tool::output(tool::command("nft").args(["list", "tables"])).unwrap_or_default();
    let is_there = |family: &&str| tables.lines().any(|it| it == format!("table {family} {table}"));
    let script: String =
        ["inet", "bridge"].into_iter().filter(is_there).map(|it| removal(it, &table)).collect();
    if !script.is_empty()
        && let Err(error) = run(script)
    {
        tracing::warn!("cannot open the ports of {application}: {error}");
    }
}

pub struct Firewall {
    application: String,
    payload: Arc<Payload>,
    own_group: OwnGroup,
    /// What the kernel has.
    rules: Rules,
    /// The error of a look that has found the tables missing.
    loss: Option<io::Error>,
}

impl Firewall {
    /// Closes these ports of the machine, all other ports of the instance's programs, and those of its containers.
    pub async fn install(
        settings: &Settings,
        payload: &Arc<Payload>,
        ports: BTreeSet<Port>,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle() {
            return Err(io::Error::other(why));
        }
        let has_no_port = payload.project().is_some() && ports.is_empty();
        let mut rules = Rules { listen: settings.listen.clone(), ports, ..Rules::default() };
        if payload.project().is_some() {
            let docker = blocking::run(|| Ok(ControlGroup::of_docker())).await?;
            rules.docker = Some(docker.ok_or(io::Error::other("Docker has no control group"))?);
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
        let mut firewall = Self { application, payload, own_group, rules, loss: None };
        let rules = firewall.wanted_rules().await?;
        // Its clients can then only come through its own connections, as those of a tunnel do.
        if has_no_port && !rules.containers.is_shared {
            return Err(io::Error::other("it publishes no port, and shares no network"));
        }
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
        if let Some((project, (model, _))) = self.payload.planned_project() {
            rules.containers = Addresses::of(project, &model.config).await?;
        }
        let payload = Arc::clone(&self.payload);
        let find_groups = move || {
            let units = payload.units().into_iter().flat_map(Units::all);
            let of_units = units.filter_map(|it| {
                Some(it.show("ControlGroup").ok()?.get("ControlGroup").to_owned())
            });
            let of_project = payload.project().map(|project| project.cgroup.parent.clone());
            Ok(of_units.chain(of_project).filter_map(|name| ControlGroup::named(&name)).collect())
        };
        rules.groups = blocking::run(find_groups).await?;
        rules.groups.push(self.own_group.group.clone());
        Ok(rules)
    }

    async fn load(&mut self, rules: Rules) -> io::Result<()> {
        let script = rules.script(&table_name(&self.application));
        blocking::run(move || run(script)).await?;
        self.rules = rules;
        Ok(())
    }

    /// Admits the parts of the instance that have started meanwhile. If that fails, they only wait for the next call.
    pub async fn renew(&mut self) {
        let Ok(rules) = self.wanted_rules().await else { return };
        if rules == self.rules {
            return;
        }
        // New tables would hide that the last ones were removed.
        if let Err(error) = self.confirm().await {
            self.loss = Some(error);
        }
        if let Err(error) = self.load(rules).await {
            tracing::debug!(%error, "the firewall stays as it is");
        }
    }

    /// Fails if somebody has removed the tables, as a reload of the machine's own firewall does.
    pub async fn confirm(&mut self) -> io::Result<()> {
        if let Some(error) = self.loss.take() {
            return Err(error);
        }
        let mut list = tool::command("nft");
        list.args(["list", "chain", "inet", &table_name(&self.application), "containers"]);
        let listed = tool::output_async(list).await;
        listed.map(drop).map_err(|_| io::Error::other("its rules were removed from the firewall"))
    }

    pub async fn uninstall(&self) {
        let application = self.application.clone();
        // The work itself cannot fail.
        let _ = tokio::task::spawn_blocking(move || remove(&application)).await;
    }
}
