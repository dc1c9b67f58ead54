//! Decides whether the guard can keep all clients from an instance that has not passed its first check (Rule 157).
//!
//! It makes them wait at the ports of `--listen`, and withholds the floating address.

use std::net::IpAddr;

use super::compose::config::Published;
use super::observation::{Port, Protocol};
use super::payload::{Kind, Payload};
use super::settings::Settings;

/// The ports that the application is known to take on its machine.
fn ports_on_machine(payload: &Payload) -> Vec<Port> {
    let observed = payload.mode.observation();
    let Some((model, _)) = payload.plan.as_deref() else {
        return observed.iter().flat_map(|it| it.ports.values().flatten()).copied().collect();
    };
    let mut ports = Vec::new();
    for (name, service) in &model.config.services {
        ports.extend(service.ports.iter().filter_map(Published::port));
        if service.network_mode.as_deref() == Some("host") {
            ports.extend(observed.iter().flat_map(|it| it.ports_of(name)));
        }
    }
    ports
}

/// Whether the instance may be unable to start, or to pass its check, while the machine lacks this address.
fn needs(ip: IpAddr, settings: &Settings, payload: &Payload) -> bool {
    let text = ip.to_string();
    let is_named = match &payload.kind {
        Kind::Command(words) => words.iter().any(|word| word.to_string_lossy().contains(&text)),
        // Nobody has looked at its ports.
        Kind::Units(_) => payload.mode.observation().is_none(),
        Kind::Compose(_) => false,
    };
    is_named
        || settings.health.probe.mentions(&text)
        || settings.to.iter().any(|to| to.ip() == ip)
        || ports_on_machine(payload).iter().any(|port| port.ip == Some(ip))
}

pub fn holds_clients(settings: &Settings, payload: &Payload) -> bool {
    if let Some(address) = settings.address {
        return !needs(address.ip, settings, payload);
    }
    let is_behind_guard = |port: &Port| {
        port.ip.is_some_and(|ip| ip.is_loopback())
            || (port.protocol == Protocol::Tcp
                && settings.to.iter().any(|to| to.port() == port.number))
    };
    !settings.listen.is_empty() && ports_on_machine(payload).iter().all(is_behind_guard)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::Mode;
    use crate::observation::Observed;
    use crate::options::{OptionTexts, Options};

    /// Each option is a name and a value. `ports` are those on which the application was seen to listen.
    fn holds(options: &[(&str, &str)], argument: &str, ports: &[&str]) -> bool {
        let texts: OptionTexts = options
            .iter()
            .map(|(name, value)| ((*name).to_owned(), vec![(*value).to_owned()]))
            .collect();
        let command = vec!["web".into(), argument.into()];
        let config = litefs_py_base::config::parse_unchecked(
            "cluster: c\nnode: {id: 1, name: n1}\nmembers: []",
        )
        .unwrap();
        let options = Options::of_texts(&texts).unwrap();
        let settings =
            options.settings_at("web", &command, &config, "/litefs".into(), "web".into());
        let settings = settings.map_err(|error| error.message).unwrap();
        let port = |text: &&str| {
            let address: std::net::SocketAddr = text.parse().unwrap();
            Port::new(address.ip(), address.port(), Protocol::Tcp)
        };
        let ports = [(String::new(), ports.iter().map(port).collect())].into();
        let mut payload = Payload::of_command(command);
        payload.mode = Mode::Adopted(Box::new(Observed { ports, ..Observed::default() }));
        holds_clients(&settings, &payload)
    }

    #[test]
    fn clients_are_held_only_if_all_of_them_pass_the_guard() {
        let forwarded = [("listen", ":80"), ("to", ":8080")];
        assert!(holds(&forwarded, "", &["0.0.0.0:8080", "127.0.0.1:9090"]));
        assert!(!holds(&forwarded, "", &["0.0.0.0:8080", "0.0.0.0:22"]), "a port is not forwarded");
        assert!(!holds(&[], "", &[]), "nothing is known about its clients");

        let address = ("address", "10.0.0.50");
        assert!(holds(&[address], "", &["0.0.0.0:80"]));
        assert!(!holds(&[address], "", &["10.0.0.50:80"]));
        assert!(!holds(&[address], "--bind=10.0.0.50", &[]));
        assert!(!holds(&[address, ("health", "http://10.0.0.50/up")], "", &[]));
    }
}
