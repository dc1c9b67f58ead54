//! A history of releases for unit tests.

use litefs_py_base::releases::{Release, ReleaseHistory, ReleaseKind, ReleaseOutcome};

/// The releases are numbered from 1.
pub fn history_of(
    steps: impl IntoIterator<Item = (ReleaseKind, ReleaseOutcome)>,
) -> ReleaseHistory {
    let release = |(number, (kind, outcome))| Release {
        number,
        kind,
        definition: None,
        software: String::new(),
        node: "n1".into(),
        began_ms: 0,
        ended_ms: Some(0),
        data_before_ms: None,
        data_from_ms: None,
        outcome,
        failure: None,
    };
    ReleaseHistory {
        releases: (1..).zip(steps).map(release).collect(),
        ..ReleaseHistory::default()
    }
}
