//! Lets dpkg upgrade the package of an application that runs on another machine.

use std::io;
use std::path::Path;

use super::Units;
use super::unit::write_unit_file;
use crate::tool;
use litefs_py_base::procfs::own_program;

/// The configuration file of dpkg that [`Units::install_dpkg_hook`] writes.
const DPKG_HOOK: &str = "/etc/dpkg/dpkg.cfg.d/litefs-py";

impl Units {
    /// Makes dpkg remove the *covers* before it works, and mount them again afterwards (`--pre-invoke` in dpkg(1),
    /// dpkg.cfg(5)). A cover is a mount that makes an application's data directory inaccessible while the application
    /// runs on another machine. The scripts of packages change the owners of those directories, and would fail on a
    /// cover. It does nothing on a system without dpkg.
    pub fn install_dpkg_hook() -> io::Result<()> {
        let hook = Path::new(DPKG_HOOK);
        if !hook.parent().is_some_and(Path::is_dir) {
            return Ok(());
        }
        let program = tool::shell_word(&own_program()?);
        let line = |option: &str, flag: &str| {
            // `|| true` keeps dpkg working even if litefs-py fails or has been removed.
            format!("{option}=true && {program} app cover{flag} 2>/dev/null || true\n")
        };
        write_unit_file(hook, &(line("pre-invoke", " --lift") + &line("post-invoke", "")))
    }
}
