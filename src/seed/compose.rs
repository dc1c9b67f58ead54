//! Applies the checks of `litefs-py app add` to a project, as far as they need no Docker.

use std::collections::BTreeMap;
use std::path::Path;

use crate::error::SeedError;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::compose::reader::{Reading, read};
use litefs_py_guard::compose::{Invocation, Layout, choose_written_files, needs_of};
use litefs_py_guard::{Choices, GuardError, Need, Options};

/// Every machine has these.
const OF_ANY_MACHINE: [&str; 5] = ["/usr", "/lib", "/etc/passwd", "/etc/group", "/etc/machine-id"];

pub struct Checked {
    pub config: Config,
    /// What the project needs, and a blank machine does not provide.
    pub lacking: Vec<String>,
}

/// The paths of `options` are absolute.
pub fn check(options: &Options, mount: &Path) -> Result<Checked, SeedError> {
    let first = options.compose.first().cloned().unwrap_or_default();
    let refuse = |why: String| SeedError::Input(format!("{}: {why}", first.display()));
    let invocation = Invocation::of(options.compose.clone(), options.env_file.clone());
    let Reading { model, files, relative_paths } =
        read(&invocation).map_err(|error| SeedError::Input(error.to_string()))?;
    let root = model.directory();
    let contexts = model
        .config
        .services
        .values()
        .filter_map(|service| Some(service.build.as_ref()?.context.path()));
    let carried =
        files.into_iter().chain(contexts.filter(|it| it.is_absolute())).chain(relative_paths);
    if let Some(outside) = carried.into_iter().find(|path| !path.starts_with(root)) {
        return Err(refuse(format!(
            "{} is outside the project's directory, which is all that a seed carries; move it there",
            outside.display()
        )));
    }
    let mut choices = Choices {
        replicate: options.replicate.clone(),
        local: options.local.clone(),
        ..Choices::default()
    };
    choose_written_files(&model, &mut choices);
    // The description has keys in the place of options.
    let as_described = |error: GuardError| {
        refuse(error.to_string().replace("--replicate", "replicate:").replace("--local", "local:"))
    };
    let layout = Layout::plan(&model, &BTreeMap::new(), &choices, mount).map_err(as_described)?;
    let is_lacking = |need: &Need| {
        !need.is_provided()
            && !matches!(need, Need::Path(path) if OF_ANY_MACHINE.iter().any(|it| path.starts_with(it)))
    };
    let needs = needs_of(&model, &layout, &[root], options.address.map(|address| address.ip));
    let describe = |need: Need| match need {
        Need::Network { .. } => {
            format!("{need}, which becomes a plain bridge unless you create it")
        }
        _ => need.to_string(),
    };
    let mut lacking: Vec<_> = needs.into_iter().filter(is_lacking).map(describe).collect();
    lacking.extend(model.unset_variables.iter().map(|name| format!("the variable {name}")));
    Ok(Checked { config: model.config, lacking })
}
