//! Notices a client that has connected to the instance directly, where no firewall can prevent that.
//!
//! It is only for a `dev` cluster, whose clients are on the same machine. The kernel lists a connection for a minute after
//! its orderly end (`TIME_WAIT`), so a short one is seen too.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use crate::observation::connections;
use crate::settings::Settings;

pub struct Watch {
    ports: BTreeSet<u16>,
    /// The clients from before the instance's start.
    earlier: BTreeSet<SocketAddr>,
    /// The clients that the last look has found. A health check that has just connected is known only at the next one.
    latest: BTreeSet<SocketAddr>,
}

impl Watch {
    pub fn suits(settings: &Settings) -> bool {
        settings.shares_machine && !settings.listen.is_empty()
    }

    pub fn begin(settings: &Settings) -> io::Result<Self> {
        let ports = settings.to.iter().map(SocketAddr::port).collect();
        let mut watch = Self { ports, earlier: BTreeSet::new(), latest: BTreeSet::new() };
        watch.earlier = watch.clients()?;
        Ok(watch)
    }

    fn clients(&self) -> io::Result<BTreeSet<SocketAddr>> {
        let ends = connections::of_machine()?
            .into_iter()
            .flat_map(|it| [(it.local, it.peer), (it.peer, it.local)]);
        Ok(ends.filter(|(server, _)| self.ports.contains(&server.port())).map(|it| it.1).collect())
    }

    /// Fails if a client other than the health check has connected.
    pub fn look(&mut self, checks: &[SocketAddr]) -> io::Result<()> {
        if let Some(client) = self.latest.difference(&self.earlier).find(|it| !checks.contains(it))
        {
            return Err(io::Error::other(format!("{client} has connected to it directly")));
        }
        self.latest = self.clients()?;
        Ok(())
    }
}
