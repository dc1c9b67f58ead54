//! Checks that somebody would hear of a problem.

use litefs_py_base::engine::{ProblemKind, Safety};
use litefs_py_base::report::doctor::Check;
use litefs_py_config::Config;

pub fn inspect(config: &Config, safety: &Safety) -> Vec<Check> {
    let mut checks = Vec::new();
    let receivers =
        config.notify.iter().filter_map(|receiver| Some(receiver.channel()?.to_string()));
    let receivers: Vec<_> = receivers.collect();
    if receivers.is_empty() {
        checks.push(Check::warning(
            "notify",
            "nobody would be told of a problem",
            "name a receiver with litefs-py config set notify URL",
        ));
        return checks;
    }
    if safety.problems.iter().all(|problem| problem.kind != ProblemKind::NotifyFailing) {
        checks.push(Check::fine("notify", format!("messages go to {}", receivers.join(" and "))));
    }
    checks.push(match &config.heartbeat {
        Some(url) if safety.problems.iter().any(|problem| !problem.is_planned) => Check::warning(
            "heartbeat",
            format!("{url} is not called, because the cluster is not safe"),
            "solve the problems that are listed here; a monitor may raise no alarm before its first call",
        ),
        Some(url) => Check::fine("heartbeat", format!("{url} is called while all is safe")),
        None => Check::warning(
            "heartbeat",
            "nobody would be told if all machines were down",
            "have an outside service expect calls, with litefs-py config set heartbeat URL",
        ),
    });
    checks
}
