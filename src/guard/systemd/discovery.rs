//! Asks systemd which further units, users, caches and timeouts belong to an application's [`Units`].
//!
//! `litefs-py app add` needs these when it takes a running application over. All functions here block the calling thread.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Units;
use super::properties::{first_path_of, split_unit_list};
use super::unit::{Unit, systemctl};
use crate::accounts::User;

/// The units in which systemd prints a time, with their seconds (`systemd.time(7)`).
const TIME_UNITS: [(&str, u64); 7] = [
    ("y", 31_557_600),
    ("month", 2_629_800),
    ("w", 604_800),
    ("d", 86_400),
    ("h", 3600),
    ("min", 60),
    ("s", 1),
];

/// Parses a time as `systemctl show` prints it, such as `1min 30s` or `infinity` (`systemd.time(7)`). Parts in other
/// units than the [`TIME_UNITS`], such as `ms`, are ignored.
fn parse_timespan(text: &str) -> Duration {
    let part = |word: &str| {
        let (number, unit) = word.split_at(word.find(|letter: char| letter.is_ascii_alphabetic())?);
        let (_, seconds) = TIME_UNITS.into_iter().find(|(name, _)| *name == unit)?;
        Some(Duration::from_secs(number.parse::<u64>().ok()? * seconds))
    };
    if text == "infinity" { Duration::MAX } else { text.split(' ').filter_map(part).sum() }
}

impl Units {
    /// The user of the main service. Returns `None` if systemd makes one up for each start.
    pub fn main_user(&self) -> Option<User> {
        let properties = self.main.show("User,DynamicUser").ok()?;
        if properties.get("DynamicUser") == "yes" {
            return None;
        }
        let name = properties.get("User");
        // A service without `User=` runs as root, whose id is 0.
        User::named(if name.is_empty() { "0" } else { name }).ok()
    }

    /// The users that the services name.
    pub fn named_users(&self) -> Vec<User> {
        let names =
            self.all().filter_map(|unit| Some(unit.show("User").ok()?.get("User").to_owned()));
        let names: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
        names.iter().filter_map(|name| User::named(name).ok()).collect()
    }

    /// The directories that the services declare as caches, which anybody may empty (`systemd.exec(5)`).
    pub fn caches(&self) -> Vec<PathBuf> {
        let properties = self.all().filter_map(|unit| unit.show("CacheDirectory").ok());
        let names =
            properties.flat_map(|properties| split_unit_list(properties.get("CacheDirectory")));
        // With `DynamicUser=`, the directory is below `private`.
        let possible_paths = |name: String| {
            ["/var/cache", "/var/cache/private"]
                .map(|top| Path::new(top).join(first_path_of(&name)))
        };
        names.flat_map(possible_paths).collect()
    }

    /// These units, together with their members: the units that are `PartOf=` them, and the timers and sockets that
    /// trigger them. A member has to be active, or be wanted or required by its unit. The first service that is not a
    /// `oneshot` becomes the main unit, because Debian's `postgresql.service`, for example, only stands for the real server.
    pub fn with_members(&self) -> io::Result<Self> {
        let mut all: Vec<_> = self.all().cloned().collect();
        // The list grows while it is read, so members of members are found too.
        let mut next = 0;
        while let Some(unit) = all.get(next) {
            next += 1;
            let properties = unit.show("ConsistsOf,TriggeredBy,Wants,Requires")?;
            let names = |property| properties.get(property).split_whitespace();
            let is_wanted =
                |name: &str| names("Wants").chain(names("Requires")).any(|wanted| wanted == name);
            for member in names("ConsistsOf")
                .chain(names("TriggeredBy"))
                .filter_map(|name| Unit::named(name).ok())
            {
                if !all.contains(&member) && (is_wanted(&member.0) || member.is_active()) {
                    all.push(member);
                }
            }
        }
        let is_server = |unit: &Unit| {
            unit.is_service()
                && unit.show("Type").is_ok_and(|properties| properties.get("Type") != "oneshot")
        };
        let main = all.remove(all.iter().position(is_server).unwrap_or(0));
        Ok(Self { main, others: all })
    }

    /// The longest timeout that a service sets for itself in a `property` such as `TimeoutStartUSec`. Returns `None` if
    /// all have systemd's default. Services of the type `oneshot` do not count.
    pub fn own_timeout(&self, property: &str) -> Option<Duration> {
        let default =
            systemctl(&["show", "--value", "--property", &format!("Default{property}")]).ok()?;
        let services = self
            .all()
            .filter(|unit| unit.is_service())
            .filter_map(|unit| unit.show(&format!("Type,{property}")).ok());
        let with_own_timeout = services.filter(|properties| {
            properties.get("Type") != "oneshot" && properties.get(property) != default
        });
        with_own_timeout.map(|properties| parse_timespan(properties.get(property))).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_of_a_week_is_not_taken_for_none() {
        assert_eq!(parse_timespan("1w 1h"), Duration::from_hours(7 * 24 + 1));
    }
}
