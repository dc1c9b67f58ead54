//! Finds what is valid in a seed, but probably not what its author wants.

use crate::seed::{Machine, Seed};

/// Returns a sentence for each such finding.
pub fn warnings(seed: &Seed) -> Vec<String> {
    let mut warnings = Vec::new();
    if seed.machines.len() < 3 && seed.witness.is_none() {
        warnings.push("with two machines and no witness, writes stop when either fails".to_owned());
    }
    if seed.ssh_keys.is_empty() {
        warnings.push(
            "without ssh_keys, nobody can log in to a machine that boots an image".to_owned(),
        );
    }
    let targets = seed.settings().map_or_default(|settings| settings.backup.targets);
    for target in targets.iter().filter(|target| target.url.starts_with("file:")) {
        warnings.push(format!("a seed mounts nothing, so mount {} on each machine", target.url));
    }
    for (name, application) in &seed.applications {
        if !application.unmet_needs.is_empty() {
            warnings.push(format!(
                "a seed does not bring what {name} needs on each machine: {}",
                application.unmet_needs.join("; ")
            ));
        }
        // An address with a prefix brings its own network.
        let Some(address) =
            application.options.address.filter(|it| it.prefix_len.is_none()).map(|it| it.ip)
        else {
            continue;
        };
        let outside = seed.machines.iter().find(|machine| machine.is_outside_network(address));
        if let Some(Machine { name: machine, .. }) = outside {
            warnings.push(format!("the address of {name} is not in the network of {machine}"));
        }
    }
    warnings
}
