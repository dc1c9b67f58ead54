//! Checks the applications of a cluster's description, each by itself and against the others.
//!
//! An application's `address` is a floating IP address that moves with it. `with` names the applications that must run
//! on the same machine, and start before it. Each problem is reported to the [`Reader`] with its line, and the checks
//! go on.

use std::collections::BTreeMap;

use serde_saphyr::Spanned;

use super::application::DescribedApplication;
use super::{CheckApplication, LineAndColumn, Reader, TakenAddress, locate, location_of};
use crate::application::Application;
use crate::project::PROJECTS_BYTES_MAX;
use crate::seed::{Machine, in_order_of_starting};
use litefs_py_applications::definition::HostResources;
use litefs_py_base::applications::APPLICATIONS_MAX;
use litefs_py_config::{Config, EngineKind};

/// Where each application begins in the description, by its name.
type EntryLocations = BTreeMap<String, LineAndColumn>;

impl Reader {
    /// Checks the applications, and reads their Compose projects. `taken` has the addresses that none of them may use.
    pub(super) fn read_applications(
        &mut self,
        described: BTreeMap<String, Spanned<DescribedApplication>>,
        machines: &[Machine],
        mut taken: Vec<TakenAddress>,
        config: &Config,
        check_application: CheckApplication<'_>,
    ) -> BTreeMap<String, Application> {
        let mut applications: BTreeMap<String, Application> = BTreeMap::new();
        if let Some(first_too_many) = described.values().nth(APPLICATIONS_MAX) {
            let why = format!(
                "a cluster has at most {APPLICATIONS_MAX} applications, and these are {}",
                described.len()
            );
            self.report(Some(location_of(first_too_many)), why);
            return applications;
        }
        let mut room_bytes = PROJECTS_BYTES_MAX;
        let entry_locations: EntryLocations =
            described.iter().map(|(name, entry)| (name.clone(), location_of(entry))).collect();
        for (name, entry) in described {
            let entry_location = location_of(&entry);
            let DescribedApplication { mut application, locations, value_errors } = entry.value;
            let location_of_key = |key: &str| locations.get(key).copied().unwrap_or(entry_location);

            // Check the application by itself.
            for (location, why) in value_errors {
                self.report(Some(location), why);
            }
            if config.engine != EngineKind::Embedded {
                self.report(Some(entry_location), "applications need the embedded engine");
            }
            if let Err(error) = check_application(&name, &application, config) {
                let location = error.options.iter().find_map(|option| locations.get(*option));
                self.report(Some(location.copied().unwrap_or(entry_location)), &error);
            }

            self.check_references(&application, &entry_locations, machines, location_of_key);
            if let Some(address) = application.options.address {
                let floating = TakenAddress { host: address.ip.to_string(), owner: name.clone() };
                self.take_address(floating, &mut taken, location_of_key("address"));
            }

            // Reading the project also finds the resources of a machine that it occupies, such as ports.
            let project = application.prepare_for_seed(
                |path| locate(&self.base, path),
                &self.excluded,
                &config.mount.path,
                &mut room_bytes,
            );
            self.report_if_error(location_of_key("compose"), project);
            self.check_collisions(&application, &applications, entry_location);
            applications.insert(name, application);
        }
        self.check_start_order(&applications, &entry_locations);
        applications
    }

    /// Checks that the applications and the machine which an application names exist.
    fn check_references(
        &mut self,
        application: &Application,
        entry_locations: &EntryLocations,
        machines: &[Machine],
        location_of_key: impl Fn(&str) -> LineAndColumn,
    ) {
        let options = &application.options;
        if let Some(other) = options.with.iter().find(|other| !entry_locations.contains_key(*other))
        {
            self.report(
                Some(location_of_key("with")),
                format!("there is no application {other:?}"),
            );
        }
        if let Some(node) = &options.prefer
            && !machines.iter().any(|machine| machine.name == *node)
        {
            self.report(Some(location_of_key("prefer")), format!("there is no machine {node:?}"));
        }
    }

    /// Adds a floating address to `taken`, and reports it if it is there already.
    fn take_address(
        &mut self,
        floating: TakenAddress,
        taken: &mut Vec<TakenAddress>,
        at: LineAndColumn,
    ) {
        if let Some(TakenAddress { owner, .. }) = taken.iter().find(|it| it.host == floating.host) {
            self.report(Some(at), format!("{owner} has this address; choose a free one"));
        }
        taken.push(floating);
    }

    /// Reports each earlier application that occupies a resource which this one needs too.
    fn check_collisions(
        &mut self,
        application: &Application,
        earlier_applications: &BTreeMap<String, Application>,
        entry_location: LineAndColumn,
    ) {
        // No resource is exempt from the check.
        let none_exempt = HostResources::default();
        for (other, earlier) in earlier_applications {
            if let Some(resource) =
                application.host_resources.collision(&earlier.host_resources, &none_exempt)
            {
                self.report(Some(entry_location), format!("{other} has {resource}"));
            }
        }
    }

    /// Reports a cycle of `with`. An application that is in a cycle, or waits for one that is, is missing from the order
    /// of starting.
    fn check_start_order(
        &mut self,
        applications: &BTreeMap<String, Application>,
        entry_locations: &EntryLocations,
    ) {
        let ordered = in_order_of_starting(applications);
        let can_start =
            |name: &String| ordered.iter().any(|(ordered_name, _)| *ordered_name == name);
        if let Some((name, entry_location)) =
            entry_locations.iter().find(|(name, _)| !can_start(name))
        {
            self.report(
                Some(*entry_location),
                format!("{name} cannot start, because applications name each other under with"),
            );
        }
    }
}
