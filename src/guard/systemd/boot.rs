//! Finds out whether a unit starts at boot, and which unit has to be disabled to prevent that. All functions here block
//! the calling thread.

use std::io;

use super::unit::Unit;

/// The targets that are reached at a boot. A unit that one of these wants starts at boot (`systemd.special(7)`).
const BOOT_TARGETS: [&str; 11] = [
    "sysinit.target",
    "basic.target",
    "multi-user.target",
    "graphical.target",
    "default.target",
    "network.target",
    "network-online.target",
    "timers.target",
    "sockets.target",
    "paths.target",
    "litefs-py.target",
];

impl Unit {
    /// The enabled unit that makes this one start at boot, or `None` if it does not start at boot. If `multi-user.target`
    /// wants `wiki.service`, that is the service itself. If it wants `apps.target`, which wants the service, it is
    /// `apps.target`.
    pub fn boot_starter(&self) -> io::Result<Option<Self>> {
        self.find_boot_starter(&mut Vec::new())
    }

    /// `seen` has the targets that the search has visited.
    fn find_boot_starter(&self, seen: &mut Vec<String>) -> io::Result<Option<Self>> {
        for target in self.wanted_by()?.into_iter().filter(Self::is_target) {
            // A target is taken to start at boot if it is a known one, or if a unit other than a target pulls it in, as
            // services do with network-online.target.
            if BOOT_TARGETS.contains(&target.0.as_str())
                || target.wanted_by()?.iter().any(|unit| !unit.is_target())
            {
                return Ok(Some(self.clone()));
            }
            // Only other targets want this target, if anything does. So ask whether it starts at boot in turn.
            if !seen.contains(&target.0) {
                seen.push(target.0.clone());
                if let Some(starter) = target.find_boot_starter(seen)? {
                    return Ok(Some(starter));
                }
            }
        }
        Ok(None)
    }

    fn is_target(&self) -> bool {
        self.0.rsplit('.').next() == Some("target")
    }

    /// The units that want or require this one.
    fn wanted_by(&self) -> io::Result<Vec<Self>> {
        let properties = self.show("WantedBy,RequiredBy")?;
        Ok(properties
            .0
            .values()
            .flat_map(|names| names.split_whitespace())
            .map(|name| Self(name.to_owned()))
            .collect())
    }
}
