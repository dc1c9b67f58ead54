//! Refuses a Compose project that has keys whose effects litefs-py does not know.
//!
//! The *guard* that supervises a project has to be able to kill all of it, so that it never runs on two machines. It
//! also runs *clones*, copies for tests, without the original's network and files. A key of a later Compose may start
//! containers that the guard does not kill, or give a clone access to those. The known keys are from
//! `schema/compose-spec.json` of compose-go in December 2026.

use serde_json::Value;

use super::config::Config;
use crate::error::GuardError;

/// The keys of a lifecycle hook.
const HOOK: &str = "command environment privileged user working_dir";
/// The keys of a service's use of a secret or a config.
const FILE_REFERENCE: &str = "gid mode source target uid";

/// Each path of a mapping, with the keys that this may have. In a path, `*` stands for any name or position.
const KEYS: [(&str, &str); 20] = [
    ("", "configs name networks secrets services version volumes"),
    (
        "services.*",
        "annotations attach blkio_config build cap_add cap_drop cgroup cgroup_parent command configs container_name \
         cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset credential_spec \
         depends_on deploy develop device_cgroup_rules devices dns dns_opt dns_search domainname entrypoint env_file \
         environment expose extends external_links extra_hosts gpus group_add healthcheck hostname image init ipc \
         isolation label_file labels links logging mac_address mem_limit mem_reservation mem_swappiness memswap_limit \
         models network_mode networks oom_kill_disable oom_score_adj pid pids_limit platform ports post_start pre_start \
         pre_stop privileged profiles provider pull_policy pull_refresh_after read_only restart runtime scale secrets \
         security_opt shm_size stdin_open stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits umask \
         use_api_socket user userns_mode uts volumes volumes_from working_dir",
    ),
    ("services.*.configs.*", FILE_REFERENCE),
    ("services.*.depends_on.*", "condition required restart"),
    (
        "services.*.deploy",
        "endpoint_mode labels mode placement replicas resources restart_policy rollback_config update_config",
    ),
    ("services.*.deploy.resources.reservations", "cpus devices generic_resources memory"),
    ("services.*.healthcheck", "disable interval retries start_interval start_period test timeout"),
    (
        "services.*.networks.*",
        "aliases driver_opts gw_priority interface_name ipv4_address ipv6_address link_local_ips mac_address priority \
         use_service_name_alias",
    ),
    ("services.*.ports.*", "app_protocol host_ip mode name protocol published target"),
    ("services.*.post_start.*", HOOK),
    ("services.*.pre_stop.*", HOOK),
    ("services.*.secrets.*", FILE_REFERENCE),
    ("services.*.volumes.*", "bind consistency image read_only source target tmpfs type volume"),
    ("services.*.volumes.*.bind", "create_host_path propagation recursive selinux"),
    ("services.*.volumes.*.image", "subpath"),
    ("services.*.volumes.*.volume", "labels nocopy subpath"),
    (
        "networks.*",
        "attachable driver driver_opts enable_ipv4 enable_ipv6 external internal ipam labels name",
    ),
    ("volumes.*", "driver driver_opts external labels name"),
    ("secrets.*", "driver driver_opts environment external file labels name template_driver"),
    ("configs.*", "content environment external file labels name template_driver"),
];

const VOLUME_TYPES: [&str; 4] = ["bind", "image", "tmpfs", "volume"];

/// The entries of a mapping or a list, each with its name or position.
fn children(value: &Value) -> Vec<(String, &Value)> {
    match value {
        Value::Object(mapping) => mapping.iter().map(|(key, child)| (key.clone(), child)).collect(),
        Value::Array(list) => {
            list.iter().enumerate().map(|(position, child)| (position.to_string(), child)).collect()
        }
        _ => Vec::new(),
    }
}

/// The values that a path of [`KEYS`] matches, each with its actual path followed by a dot, such as `services.web.`.
fn values_at<'a>(top: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    let mut matches = vec![(String::new(), top)];
    for step in path.split_terminator('.') {
        for (prefix, value) in std::mem::take(&mut matches) {
            for (key, child) in children(value) {
                if step == "*" || key == step {
                    matches.push((format!("{prefix}{key}."), child));
                }
            }
        }
    }
    matches
}

/// The path of the first unknown key or type of volume.
fn first_unknown(config: &Value) -> Option<String> {
    unknown_key(config).or_else(|| unknown_volume_type(config))
}

/// Extensions (`x-`) and keys without a value do not count.
fn unknown_key(config: &Value) -> Option<String> {
    for (path, known_keys) in KEYS {
        let is_known =
            |key: &str| key.starts_with("x-") || known_keys.split(' ').any(|known| known == key);
        for (prefix, mapping) in values_at(config, path) {
            for (key, value) in mapping.as_object().into_iter().flatten() {
                if !value.is_null() && !is_known(key) {
                    return Some(prefix + key);
                }
            }
        }
    }
    None
}

fn unknown_volume_type(config: &Value) -> Option<String> {
    let types = values_at(config, "services.*.volumes.*.type");
    let (path, kind) =
        types.iter().find(|(_, kind)| VOLUME_TYPES.iter().all(|known| *kind != known))?;
    Some(format!("{}: {kind}", path.trim_end_matches('.')))
}

impl Config {
    /// Fails if the project has a key whose effect is not known.
    pub fn check_keys(&self) -> Result<(), GuardError> {
        let unknown = first_unknown(&serde_json::to_value(self).unwrap_or_default());
        unknown.map_or(Ok(()), |key| {
            Err(GuardError::Input(format!(
                "the project has {key}, which this version of litefs-py cannot keep to one machine; remove it"
            )))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_of_a_later_compose_is_refused_with_its_path() {
        let web = |service: Value| json!({"services": {"web": service}});
        for (model, wanted) in [
            (json!({"jobs": {"nightly": {}}}), Some("jobs")),
            (web(json!({"use_agent": true})), Some("services.web.use_agent")),
            (
                web(json!({"volumes": [{"bind": {"new": 1}}]})),
                Some("services.web.volumes.0.bind.new"),
            ),
            (
                web(json!({"volumes": [{"type": "socket"}]})),
                Some(r#"services.web.volumes.0.type: "socket""#),
            ),
            (json!({"networks": {"a": {"peers": []}}}), Some("networks.a.peers")),
            (web(json!({"x-note": 1, "environment": {"new": "1"}, "networks": {"a": null}})), None),
            (web(json!({"volumes": [{"type": "tmpfs"}], "working_dir": "/"})), None),
        ] {
            let config: Config = serde_json::from_value(model).unwrap();
            assert_eq!(first_unknown(&serde_json::to_value(&config).unwrap()).as_deref(), wanted);
            assert_eq!(config.check_keys().is_err(), wanted.is_some());
        }
    }
}
