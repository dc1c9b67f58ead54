//! The report with which a guard registers with the cluster's leader.

use crate::monitor::has_proof;
use crate::settings::{Settings, WriteBehind};
use litefs_py_base::applications::{GuardFindings, GuardReport, InstanceReport};

/// The report with which a guard registers. `guard_number` tells its process from other guards on this machine.
pub(super) fn first_report(
    settings: &Settings,
    guard_number: u32,
    inherited_epoch: Option<u64>,
    needs_inspection: bool,
) -> GuardReport {
    let installed = settings.installation.as_ref();
    GuardReport {
        guard: guard_number,
        options: settings.options.clone(),
        every_machine: settings.every_machine,
        version: settings.version.clone(),
        // The addresses on which the application itself listens (`--to`): the first one, and all others.
        to: settings.app_addresses.first().map(ToString::to_string),
        further_to: settings.app_addresses.iter().skip(1).map(ToString::to_string).collect(),
        port: None,
        sources: None,
        // Only `Running` keeps renewing an inherited grant. `Unknown` neither renews nor releases a grant.
        instance: match inherited_epoch {
            Some(epoch) => InstanceReport::Running { epoch, is_ready: false },
            None => InstanceReport::Unknown,
        },
        // Despite its name, this flag means "not a standby", whatever the reason. It is set before the first inspection,
        // while there is an obstacle, and when the guard exits.
        is_leaving: needs_inspection,
        is_cut_off: false,
        obstacle: None,
        // The warnings about what a failover would lose are added later.
        gaps: Vec::new(),
        write_behind: settings.write_behind.is_some(),
        commits_behind: settings.write_behind == Some(WriteBehind::All),
        output_gate: None,
        findings: Some(GuardFindings {
            // Whether this definition has already run steadily on this machine.
            is_proven: has_proof(settings),
            // The applications that have to run on the same machine as this one.
            with: settings.colocated_applications(),
            revision: installed.map(|installed| installed.revision),
            definition: installed.and_then(|installed| installed.definition.clone()),
            ..GuardFindings::default()
        }),
    }
}
