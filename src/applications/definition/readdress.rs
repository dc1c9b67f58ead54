//! Gives a stored definition another floating address, or none.

use std::net::IpAddr;

use serde_json::Value;

use super::Definition;
use litefs_py_guard::address::AddressSpec;
use litefs_py_guard::needs::Need;

impl Definition {
    /// The ports that were bound to the earlier address move to the new one, or to all addresses of the machine.
    #[must_use]
    pub fn with_address(&self, address: Option<AddressSpec>, interface: Option<&str>) -> Self {
        let mut changed = self.clone();
        for options in [&mut changed.given, &mut changed.options] {
            options.address = address;
            options.interface = interface.map(str::to_owned);
        }
        if let Some(old) = self.options.address {
            changed.rebind(old.ip, address.map(|it| it.ip));
        }
        changed
    }

    fn rebind(&mut self, old: IpAddr, new: Option<IpAddr>) {
        let listeners = self.given.listen.iter_mut().chain(&mut self.options.listen);
        listeners.filter(|it| it.ip() == Some(old)).for_each(|it| it.set_ip(new));
        for need in self.observed.iter_mut().flat_map(|it| &mut it.needs) {
            if let Need::FreePort(port) = need
                && port.ip == Some(old)
            {
                port.ip = new;
            }
        }
        let Some(project) = &mut self.project else { return };
        let services = project.model["services"].as_object_mut().into_iter().flatten();
        let ports = services.filter_map(|(_, one)| one.get_mut("ports")?.as_array_mut()).flatten();
        for port in ports.filter_map(Value::as_object_mut) {
            if port.get("host_ip").and_then(|ip| ip.as_str()?.parse().ok()) == Some(old) {
                port.remove("host_ip");
                port.extend(new.map(|ip| ("host_ip".to_owned(), ip.to_string().into())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_stays_bound_to_the_earlier_address() {
        let options =
            json!({"address": ["10.0.0.50"], "interface": ["eth1"], "listen": ["10.0.0.50:80"]});
        let model = json!({"services": {"web": {"ports": [{"host_ip": "10.0.0.50"}, {"host_ip": "127.0.0.1"}]}}});
        let definition: Definition = serde_json::from_value(json!({
            "node": "n1", "given": options, "options": options, "command": [], "places": [],
            "project": {"files": [], "archive": "00", "model": model, "images": []},
        }))
        .unwrap();
        for (address, words) in [
            (None, vec!["--listen=:80"]),
            ("10.0.0.60".parse().ok(), vec!["--address=10.0.0.60", "--listen=10.0.0.60:80"]),
        ] {
            let changed = definition.with_address(address, None);
            assert_eq!(changed.options.words(), words);
            let text = serde_json::to_string(&changed).unwrap();
            assert!(!text.contains("10.0.0.50") && text.contains("127.0.0.1"), "{text}");
        }
    }
}
