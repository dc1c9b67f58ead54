//! Checks the certificates and the private key: that they exist, are valid now, and cannot be read by others.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use litefs_py_base::report::doctor::Check;
use litefs_py_base::text::decode;
use litefs_py_config::Config;
use litefs_py_mesh::certificate_dates;

const DAY_SECONDS: i64 = 86_400;
/// A certificate that expires within this time gets a warning.
const WARNING_SECONDS: i64 = 30 * DAY_SECONDS;

pub fn inspect(config: &Config) -> Vec<Check> {
    let tls = &config.mesh.tls;
    vec![
        certificate("certificate", &tls.cert),
        certificate("certificate of the CA", &tls.ca),
        key(&tls.key),
    ]
}

fn certificate(name: &'static str, path: &Path) -> Check {
    let advice = "see mesh.tls in the configuration";
    let pem = match fs::read(path) {
        Ok(pem) => pem,
        Err(error) => return Check::wrong(name, format!("{}: {error}", path.display()), advice),
    };
    let dates = decode(&pem).ok().and_then(|pem| certificate_dates(&pem).ok());
    let Some(dates) = dates else {
        return Check::wrong(name, format!("{} is not a certificate", path.display()), advice);
    };
    if let Ok(early) = dates.start.duration_since(SystemTime::now()) {
        return Check::wrong(
            name,
            format!("{} begins in {} days", path.display(), early.as_secs() / 86_400 + 1),
            "if this machine's clock is behind, set it (NTP); if it is right, start the node, which renews the certificate",
        );
    }
    let ends = dates.end;
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let left = ends.duration_since(SystemTime::now());
    let left = left.map_or_else(|ago| -seconds(ago.duration()), seconds);
    let days = left / DAY_SECONDS;
    match left {
        ..=0 => Check::wrong(
            name,
            format!("{} has ended {} days ago", path.display(), -days),
            "a node renews it when it runs, or says in its log what to do; with a CA of your own, issue a new one; or this \
             machine's clock is ahead: set it (NTP)",
        ),
        1..WARNING_SECONDS => Check::warning(
            name,
            format!("{} ends in {days} days", path.display()),
            "a running node renews it; with a CA of your own, issue a new one, and restart the node",
        ),
        _ => Check::fine(name, format!("{} ends in {days} days", path.display())),
    }
}

fn key(path: &Path) -> Check {
    let name = "private key";
    match fs::metadata(path) {
        Err(error) => Check::wrong(
            name,
            format!("{}: {error}", path.display()),
            "see mesh.tls in the configuration",
        ),
        Ok(found) if found.permissions().mode() & 0o077 != 0 => Check::warning(
            name,
            format!("{} can be read by others", path.display()),
            format!(
                "chmod 600 {}: anyone who has the key can impersonate this node",
                path.display()
            ),
        ),
        Ok(_) => Check::fine(name, path.display().to_string()),
    }
}
