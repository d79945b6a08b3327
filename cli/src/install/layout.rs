//! Decides where the program and the units of an installation are: in files that `install` writes,
//! or in those of the `.deb` or `.rpm` package.
//!
//! **Invariant.** `install` never changes a file of the package.

use super::plan::{self, Step};
use super::{Daemon, prefix_with_root};
use std::path::{Path, PathBuf};

/// The program of a standalone installation.
const STANDALONE_PROGRAM_PATH: &str = "/usr/local/bin/yard";
/// The package's link to its program.
pub(super) const PACKAGE_LINK_PATH: &str = "/usr/bin/yard";
/// The package's program. The package is detected by this path and not by the link, because Ruby's
/// YARD also installs `/usr/bin/yard`.
const PACKAGE_EXECUTABLE_PATH: &str = "/usr/libexec/trainyard/yard";
/// The directory of the package's units. A unit of the same name in `/etc` overrides one of these.
pub(super) const PACKAGE_UNITS_DIR: &str = "/usr/lib/systemd/system";

/// The origin of the program that the units run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// `install` copies the running program, and writes the units.
    Standalone,
    /// The package has the program, and the units for the default settings.
    Package,
}

impl Layout {
    /// `Package` if the package is installed below `root`, and its program is identical to the
    /// running one. Any other program is `Standalone`, and installs a copy of itself. A new machine
    /// of a pool relies on this: it must run the program that it downloaded at its first boot, even
    /// if its VM image has another version of the package.
    pub(super) fn detect(root: &Path) -> Layout {
        let packaged_program = prefix_with_root(root, Path::new(PACKAGE_EXECUTABLE_PATH));
        match plan::has_same_contents(Path::new("/proc/self/exe"), &packaged_program) {
            Ok(true) => Layout::Package,
            Ok(false) | Err(_) => Layout::Standalone,
        }
    }

    /// The program that the units run.
    pub(super) fn program(self) -> &'static Path {
        Path::new(match self {
            Layout::Standalone => STANDALONE_PROGRAM_PATH,
            Layout::Package => PACKAGE_LINK_PATH,
        })
    }

    /// The step that installs the program, unless the package has it.
    pub(super) fn program_step(self) -> Option<Step> {
        (self == Layout::Standalone).then(|| Step::CopyRunningProgram(self.program().into()))
    }

    /// The steps that install a unit with this text, and start it at boot. In the `Package` layout,
    /// the package's unit is used if it has the same text, so that package upgrades update it.
    pub(super) fn unit_steps(self, root: &Path, daemon: Daemon, text: String) -> Vec<Step> {
        let local_unit = daemon.unit_file();
        let packaged_unit = packaged_unit_file(daemon);
        let packaged_text = std::fs::read_to_string(prefix_with_root(root, &packaged_unit));
        let enable = |target| Step::CreateSymlink { path: daemon.enable_link_path(), target };
        if self == Layout::Standalone || packaged_text.ok().as_ref() != Some(&text) {
            let write = Step::WriteFile { path: local_unit.clone(), text, keep_existing: false };
            vec![write, enable(local_unit)]
        } else if prefix_with_root(root, &local_unit).exists() {
            vec![enable(packaged_unit), Step::RemoveFile(local_unit)]
        } else {
            vec![enable(packaged_unit)]
        }
    }
}

/// The path of the package's unit for a daemon.
fn packaged_unit_file(daemon: Daemon) -> PathBuf {
    Path::new(PACKAGE_UNITS_DIR).join(format!("{}.service", daemon.unit_name()))
}

/// The warning for a machine that has both the package and a standalone program.
pub(super) fn shadowing_warning(root: &Path) -> Option<String> {
    let resolve = |path: &str| prefix_with_root(root, Path::new(path)).canonicalize().ok();
    (resolve(PACKAGE_EXECUTABLE_PATH)? != resolve(STANDALONE_PROGRAM_PATH)?).then(|| {
        format!(
            "warning: {STANDALONE_PROGRAM_PATH} takes precedence over the package trainyard, and \
             package upgrades do not replace it; to use the package, run `{PACKAGE_LINK_PATH} \
             DAEMON install --start` for each daemon, and delete {STANDALONE_PROGRAM_PATH} when \
             the running jobs have finished"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::install::{install_agent, package};
    use std::fs;
    use yard_cli::args::InstallArgs;

    const LOCAL_UNIT: &str = "etc/systemd/system/yard-agent.service";
    const ENABLE_LINK: &str = "etc/systemd/system/multi-user.target.wants/yard-agent.service";

    /// A root directory with an installed package, whose program is a link to `program`.
    fn root_with_package(program: &Path) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let executable = prefix_with_root(root.path(), Path::new(PACKAGE_EXECUTABLE_PATH));
        fs::create_dir_all(executable.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(program, executable).unwrap();
        let units_dir = prefix_with_root(root.path(), Path::new(PACKAGE_UNITS_DIR));
        fs::create_dir_all(&units_dir).unwrap();
        for (daemon, text) in package::default_units().unwrap() {
            fs::write(prefix_with_root(root.path(), &packaged_unit_file(daemon)), text).unwrap();
        }
        root
    }

    fn install_agent_into(root: &Path) {
        let args = InstallArgs { config: None, root: root.into(), dry_run: false, start: false };
        install_agent(&args).unwrap();
    }

    #[test]
    fn the_packaged_unit_is_overridden_only_while_the_settings_need_it() {
        let root = root_with_package(&std::env::current_exe().unwrap());
        let root = root.path();
        let enabled_unit = || fs::read_link(root.join(ENABLE_LINK)).unwrap();
        install_agent_into(root);
        assert!(!root.join("usr/local").exists() && !root.join(LOCAL_UNIT).exists());
        assert_eq!(enabled_unit(), packaged_unit_file(Daemon::Agent));
        assert_eq!(shadowing_warning(root), None);

        fs::write(root.join("etc/yard/agent.toml"), "directory = \"/srv/yard\"\n").unwrap();
        install_agent_into(root);
        let unit = fs::read_to_string(root.join(LOCAL_UNIT)).unwrap();
        assert!(unit.contains("=|/srv/yard/identity") && unit.contains("=/usr/bin/yard agent run"));
        assert_eq!(enabled_unit(), Daemon::Agent.unit_file());

        fs::write(root.join("etc/yard/agent.toml"), "").unwrap();
        install_agent_into(root);
        assert!(!root.join(LOCAL_UNIT).exists());
        assert_eq!(enabled_unit(), packaged_unit_file(Daemon::Agent));
    }

    #[test]
    fn another_program_installs_itself_next_to_the_package_with_a_warning() {
        let root = root_with_package(Path::new("/bin/sh"));
        let root = root.path();
        install_agent_into(root);
        let unit = fs::read_to_string(root.join(LOCAL_UNIT)).unwrap();
        assert!(unit.contains("ExecStart=/usr/local/bin/yard agent run"));
        assert!(shadowing_warning(root).unwrap().contains("takes precedence"));
    }
}
