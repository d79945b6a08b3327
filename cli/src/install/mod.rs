//! `yard agent|coordinator|provider|portal install`: installs a daemon as a systemd service, on
//! this machine or, with `--root`, into the file tree of a machine image.
//!
//! | module | contents |
//! |---|---|
//! | `plan` | the steps of an installation, which are printed or applied |
//! | `layout` | whether the program and the units come from a `.deb` or `.rpm` package |
//! | `package` | the internal command that builds, configures and removes such a package |
//! | `unit` | the text of the systemd units |
//! | `mounts` | the settings with which a unit waits for its disks |
//! | `account` | the Unix account of a daemon, and the ownership of its files |
//! | `service` | the steps that the provider and the portal share |
//! | `provider`, `portal` | the installation of each of these services |
//! | `metadata` | the firewall rule that protects the cloud identity of a provider's host |
//! | `bucket_socket` | the socket that gives a coordinator credentials for only its bucket |
//! | `companions` | the copies of `py-spy` and `uv` next to the program |
//! | `systemd` | calls of `systemctl` |
//! | `remove` | the `uninstall` commands |

pub(crate) mod account;
mod bucket_socket;
mod companions;
mod layout;
mod metadata;
mod mounts;
pub(crate) mod package;
mod plan;
mod portal;
mod provider;
mod remove;
mod service;
mod systemd;
mod unit;

pub(crate) use portal::{install_portal, uninstall_portal};
pub(crate) use provider::{install_provider, uninstall_provider};
pub(crate) use remove::{coordinator_targets, uninstall_agent, uninstall_coordinator};

use crate::daemon::{agent, coordinator};
use layout::Layout;
use plan::{InstallPlan, Step, StepOutcome};
use std::path::{Path, PathBuf};
use unit::UnitPaths;
use yard_agent_base::own_files;
use yard_cli::args::InstallArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::{print_message, print_to_stdout};
use yard_coordinator::{DATA_DIR_LAYOUT, KEYS_DIR_LAYOUT};
use yard_runtime::config::render_template;
use yard_runtime::ownership::OwnershipError;

/// The directory of locally installed systemd units.
const UNITS_DIR: &str = "/etc/systemd/system";
/// The subdirectory with links to the units that start at boot.
const WANTS_DIR_NAME: &str = "multi-user.target.wants";
/// The drop-in configuration file for `systemd-logind`.
const LOGIND_CONFIG_PATH: &str = "/etc/systemd/logind.conf.d/50-yard.conf";
/// The default Unix account of a coordinator.
const DEFAULT_COORDINATOR_USER: &str = "yard";

/// A daemon that can be installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Daemon {
    Agent,
    Coordinator,
    Provider,
    Portal,
}

impl Daemon {
    fn unit_name(self) -> &'static str {
        match self {
            Daemon::Agent => "yard-agent",
            Daemon::Coordinator => "yard-coordinator",
            Daemon::Provider => "yard-provider",
            Daemon::Portal => "yard-portal",
        }
    }

    fn unit_file(self) -> PathBuf {
        Path::new(UNITS_DIR).join(format!("{}.service", self.unit_name()))
    }

    /// The path of the symlink that enables the unit.
    fn enable_link_path(self) -> PathBuf {
        Path::new(UNITS_DIR).join(WANTS_DIR_NAME).join(format!("{}.service", self.unit_name()))
    }

    /// The file that the unit creates once its daemon has started. With it, a missing identity
    /// means a missing disk, rather than a machine that has not joined a cluster.
    fn started_marker(self) -> PathBuf {
        format!("/etc/yard/{}.started", self.unit_name().trim_start_matches("yard-")).into()
    }

    /// The command that gives the daemon its identity in a cluster, without which it cannot start.
    fn enrollment_command(self) -> &'static str {
        match self {
            Daemon::Agent => "yard agent join HOST:PORT -",
            Daemon::Coordinator => "yard coordinator init HOST:PORT, or yard coordinator join",
            Daemon::Provider => "yard provider install --token-file FILE",
            Daemon::Portal => "yard portal install --token-file FILE",
        }
    }
}

/// The two paths of a file that is installed below a root directory. They differ if the root is
/// that of a machine image.
struct InstallPaths {
    /// The path on the machine that will run the daemon.
    on_installed_machine: PathBuf,
    /// The same path with the `--root` directory as its prefix. This process accesses the file
    /// there.
    with_root_prefix: PathBuf,
}

/// The paths of `explicit_path`, or else of `default_path`, in an installation below `root`.
fn install_paths(root: &Path, explicit_path: Option<&PathBuf>, default_path: &str) -> InstallPaths {
    let on_installed_machine =
        explicit_path.map_or(Path::new(default_path), PathBuf::as_path).to_path_buf();
    let with_root_prefix = prefix_with_root(root, &on_installed_machine);
    InstallPaths { on_installed_machine, with_root_prefix }
}

/// Converts a path on the installed machine to the path at which this process accesses it.
fn prefix_with_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Whether this machine has a unit of this name, from `install` or from the package.
pub(crate) fn has_unit(unit_name: &str) -> bool {
    let file_name = format!("{unit_name}.service");
    let directories = [UNITS_DIR, layout::PACKAGE_UNITS_DIR];
    directories.iter().any(|directory| Path::new(directory).join(&file_name).exists())
}

/// Lets systemd skip the coordinator's unit again, after its data has been deleted.
pub(crate) fn forget_coordinator_start() {
    // Only root can remove the marker. Without that, the unit logs that it waits for its data.
    let _ = std::fs::remove_file(Daemon::Coordinator.started_marker());
}

/// Requires root privileges to change this machine. Any user may install into an image.
fn check_privileges(root: &Path) -> Result<(), Failure> {
    if root != Path::new("/") || rustix::process::geteuid().is_root() {
        Ok(())
    } else {
        Err(Failure::new(
            exit::DENIED,
            "installing or removing a daemon requires root",
            "run the command with sudo",
        ))
    }
}

/// Installs an agent.
pub(crate) fn install_agent(args: &InstallArgs) -> Result<u8, Failure> {
    let InstallPaths { on_installed_machine: config_path, with_root_prefix: prefixed_config_path } =
        install_paths(&args.root, args.config.as_ref(), agent::DEFAULT_CONFIG_PATH);
    let options = agent::load_options_or_defaults(&prefixed_config_path)?;
    // Other errors mean that this is not root, which only a dry run permits.
    if let Err(error @ OwnershipError::Foreign { .. }) =
        own_files::check_usable(&prefix_with_root(&args.root, &options.data_dir))
    {
        let fix = format!("the setting is `directory` in {}", config_path.display());
        return Err(Failure::local(&error, fix));
    }
    let layout = Layout::detect(&args.root);
    let paths = UnitPaths {
        program: layout.program(),
        config_path: &config_path,
        data_dir: &options.data_dir,
        keys_dir: None,
    };
    let header = "Agent configuration. Each setting is shown with its default. To change one, \
         uncomment it and run: systemctl restart yard-agent";
    let config_text =
        render_template(header, &yard_agent::service::Options::describe_settings(), &[]);
    let mut steps = Vec::from_iter(layout.program_step());
    steps.extend([
        Step::WriteFile { path: config_path.clone(), text: config_text, keep_existing: true },
        Step::CreateDirectory { path: options.data_dir.clone(), mode: 0o711 },
        Step::WriteFile {
            path: LOGIND_CONFIG_PATH.into(),
            text: unit::LOGIND_CONFIG.into(),
            keep_existing: true,
        },
    ]);
    steps.extend(layout.unit_steps(&args.root, Daemon::Agent, unit::agent_unit(paths)));
    let has_identity =
        yard_agent::join::read_joined_node(&options.data_dir).is_ok_and(|node| node.is_some());
    install(args, layout, Daemon::Agent, paths, steps, has_identity)
}

/// Installs a coordinator.
pub(crate) fn install_coordinator(args: &InstallArgs, user: Option<&str>) -> Result<u8, Failure> {
    let InstallPaths { on_installed_machine: config_path, with_root_prefix: prefixed_config_path } =
        install_paths(&args.root, args.config.as_ref(), coordinator::DEFAULT_CONFIG_PATH);
    let is_new_config = !prefixed_config_path.exists();
    let options = coordinator::load_options_or_defaults(&prefixed_config_path)?;
    let user = match (user, &options.user) {
        (Some(flag_user), Some(configured_user)) if flag_user != configured_user => {
            let message = format!(
                "--user conflicts with {}, which sets user = {configured_user:?}",
                config_path.display()
            );
            return Err(Failure::usage(message, "omit --user, or change the setting in that file"));
        }
        (flag_user, configured_user) => {
            flag_user.or(configured_user.as_deref()).unwrap_or(DEFAULT_COORDINATOR_USER).to_string()
        }
    };
    account::check_name(&user)?;
    let layout = Layout::detect(&args.root);
    let program = layout.program();
    let data_dir = &options.data_dir;
    let keys_dir = Some(options.keys_dir.as_path());
    let paths = UnitPaths { program, config_path: &config_path, data_dir, keys_dir };
    let header = "Coordinator configuration. Each setting is shown with its default. To change \
                  one, uncomment it and run: systemctl restart yard-coordinator";
    let overrides = [("user", user.as_str())];
    let config_text =
        render_template(header, &yard_coordinator::Options::describe_settings(), &overrides);
    let parent_dir = options.data_dir.parent().unwrap_or(Path::new("/")).to_path_buf();
    let unit_text = unit::coordinator_unit(paths, &user, options.listen.port());
    let mut steps = vec![Step::CreateAccount { name: user.clone(), home: data_dir.clone() }];
    steps.extend(layout.program_step());
    steps.extend([
        Step::WriteFile { path: config_path.clone(), text: config_text, keep_existing: true },
        Step::CreateDirectory { path: parent_dir, mode: 0o755 },
        Step::Chown {
            path: options.data_dir.clone(),
            owner: user.clone(),
            layout: DATA_DIR_LAYOUT,
        },
        Step::CreateDirectory { path: options.keys_dir.clone(), mode: 0o700 },
        Step::Chown {
            path: options.keys_dir.clone(),
            owner: user.clone(),
            layout: KEYS_DIR_LAYOUT,
        },
    ]);
    steps.extend(layout.unit_steps(&args.root, Daemon::Coordinator, unit_text));
    if let Some(socket) = options.bucket.as_ref().and_then(|bucket| bucket.credentials_socket()) {
        steps.extend(bucket_socket::install_steps(socket, paths, &user)?);
    }
    let has_identity = unit::coordinator_identity_file(&options.data_dir).exists();
    let exit_code = install(args, layout, Daemon::Coordinator, paths, steps, has_identity)?;
    if !is_new_config && options.user.is_none() {
        let config_path = config_path.display();
        print_message(&format!(
            "note: add user = {user:?} to {config_path}, so that this account owns the files \
             that root creates"
        ));
    }
    Ok(exit_code)
}

/// Applies the steps, or only prints them in a dry run. Returns whether they changed this machine,
/// or `None` if they were not applied to it: in a dry run, or when installing into an image.
fn apply_or_print_steps(
    args: &InstallArgs,
    layout: Layout,
    paths: UnitPaths<'_>,
    steps: Vec<Step>,
) -> Result<Option<bool>, Failure> {
    unit::check_path(paths.config_path)?;
    unit::check_path(paths.data_dir)?;
    paths.keys_dir.map_or(Ok(()), unit::check_path)?;
    let plan = InstallPlan { root: args.root.clone(), steps };
    if args.dry_run {
        print_to_stdout(&plan.describe())?;
        return Ok(None);
    }
    check_privileges(&args.root)?;
    // The package may be installed in a container or a chroot, where systemd is not running. Treat
    // that like an installation into an image.
    let is_package_without_systemd =
        layout == Layout::Package && !args.start && systemd::check_running().is_err();
    let is_this_machine = args.root == Path::new("/") && !is_package_without_systemd;
    if is_this_machine {
        systemd::check_running()?;
    }
    let has_changed = plan.apply()?.contains(&StepOutcome::Changed);
    if let Some(warning) = layout::shadowing_warning(&args.root) {
        print_message(&warning);
    }
    if is_this_machine && has_changed {
        systemd::systemctl(&["daemon-reload"])?;
    }
    Ok(is_this_machine.then_some(has_changed))
}

/// Applies the steps, and installs the companions that the daemon needs. Then starts the daemon if
/// `--start` is given, or prints the next command. `has_identity` is whether the daemon has the
/// credentials that it needs to start.
fn install(
    args: &InstallArgs,
    layout: Layout,
    daemon: Daemon,
    paths: UnitPaths<'_>,
    mut steps: Vec<Step>,
    has_identity: bool,
) -> Result<u8, Failure> {
    // Agents run these programs, and download missing ones from a coordinator. The package has
    // both.
    let needs_companions =
        layout != Layout::Package && matches!(daemon, Daemon::Agent | Daemon::Coordinator);
    for (name, consequence) in companions::PROGRAMS.into_iter().filter(|_| needs_companions) {
        match yard_agent_stacks::find_companion(name) {
            Some(source) => steps.extend(companions::steps(&args.root, layout.program(), source)?),
            None if daemon == Daemon::Coordinator => print_message(&format!(
                "note: {name} is not installed, so nodes without it {consequence}; run `pip \
                 install {name}`, and this command again"
            )),
            None => {}
        }
    }
    let Some(has_changed) = apply_or_print_steps(args, layout, paths, steps)? else { return Ok(0) };
    if daemon == Daemon::Coordinator {
        bucket_socket::activate()?;
    }
    let unit_name = daemon.unit_name();
    if !has_identity {
        print_message(&format!(
            "next: {}; then systemctl start {unit_name}",
            daemon.enrollment_command()
        ));
        return Ok(0);
    }
    let is_running = systemd::is_active(unit_name);
    match (args.start, is_running) {
        (true, true) if !has_changed => print_message(&format!("{unit_name} is running")),
        (true, _) => {
            systemd::systemctl(&["restart", unit_name])?;
            print_message(&format!(
                "{unit_name} is {}",
                if is_running { "restarted" } else { "started" }
            ));
        }
        (false, true) => {
            print_message(&format!("next: systemctl restart {unit_name}, to apply any changes"))
        }
        (false, false) => print_message(&format!("next: systemctl start {unit_name}")),
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    fn install_args(root: &Path) -> InstallArgs {
        InstallArgs { config: None, root: root.into(), dry_run: false, start: false }
    }

    fn read_file(root: &Path, path: &str) -> String {
        fs::read_to_string(root.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// The path and contents of every regular file below `root`, sorted by path.
    fn all_files(root: &Path) -> Vec<(PathBuf, Vec<u8>)> {
        let mut files = Vec::new();
        let mut pending_directories = vec![root.to_path_buf()];
        while let Some(directory) = pending_directories.pop() {
            for entry in fs::read_dir(directory).unwrap().flatten() {
                match entry.file_type().unwrap() {
                    file_type if file_type.is_dir() => pending_directories.push(entry.path()),
                    file_type if file_type.is_file() => {
                        files.push((entry.path(), fs::read(entry.path()).unwrap()));
                    }
                    _ => {}
                }
            }
        }
        files.sort();
        files
    }

    #[yard_test::needs("py-spy")]
    #[test]
    fn installing_an_agent_into_an_image_is_idempotent() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        install_agent(&install_args(root)).unwrap();
        let unit = read_file(root, "etc/systemd/system/yard-agent.service");
        assert!(unit.contains("ExecStart=/usr/local/bin/yard agent run --config /etc/yard/agent"));
        let link = root.join("etc/systemd/system/multi-user.target.wants/yard-agent.service");
        let unit_file = Path::new("/etc/systemd/system/yard-agent.service");
        assert_eq!(fs::read_link(link).unwrap(), unit_file);
        let mode = |path: &str| fs::metadata(root.join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("usr/local/bin/yard"), mode("var/lib/yard/agent")), (0o755, 0o711));
        assert_eq!(mode("usr/local/bin/py-spy"), 0o755);
        assert_eq!(mode("etc/yard/agent.toml"), 0o644);
        assert!(read_file(root, "etc/yard/agent.toml").contains("\n#maintenance_ms = 120000\n"));
        let files_before = all_files(root);
        install_agent(&install_args(root)).unwrap();
        assert_eq!(all_files(root), files_before);
    }

    #[test]
    fn edited_configuration_is_kept_and_applied_to_the_unit() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        install_agent(&install_args(root)).unwrap();
        let config_path = root.join("etc/yard/agent.toml");
        let text = read_file(root, "etc/yard/agent.toml");
        let text =
            text.replace("#directory = \"/var/lib/yard/agent\"", "directory = \"/srv/yard\"");
        fs::write(&config_path, &text).unwrap();
        fs::write(root.join("etc/systemd/system/yard-agent.service"), "old").unwrap();
        install_agent(&install_args(root)).unwrap();
        assert_eq!(read_file(root, "etc/yard/agent.toml"), text);
        let unit = read_file(root, "etc/systemd/system/yard-agent.service");
        assert!(unit.contains("ConditionPathExists=|/srv/yard/identity/node"), "{unit}");
        fs::write(&config_path, "directory = \"/srv/a b\"\n").unwrap();
        let failure = install_agent(&install_args(root)).unwrap_err();
        assert!(failure.message.contains("in a systemd unit"), "{failure:?}");
    }

    #[test]
    fn a_dry_run_writes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let dry_run_args = InstallArgs { dry_run: true, ..install_args(root.path()) };
        install_agent(&dry_run_args).unwrap();
        install_coordinator(&dry_run_args, /* user */ None).unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[test]
    fn coordinator_runs_as_the_configured_account() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join("etc/yard")).unwrap();
        // Both accounts already exist, so `useradd` is not run.
        fs::write(root.join("etc/passwd"), "yard:x:998:997::/:/\nother:x:1:1::/:/\n").unwrap();
        install_coordinator(&install_args(root), None).unwrap();
        let unit = read_file(root, "etc/systemd/system/yard-coordinator.service");
        assert!(unit.contains("\nUser=yard\n"), "{unit}");
        assert!(read_file(root, "etc/yard/coordinator.toml").contains("\nuser = \"yard\"\n"));
        let failure = install_coordinator(&install_args(root), Some("other")).unwrap_err();
        assert!(failure.message.contains("sets user = \"yard\""), "{failure:?}");
        assert!(install_coordinator(&install_args(root), Some("invalid account name")).is_err());
    }

    #[test]
    fn configuration_templates_can_be_parsed() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("x.toml");
        let settings = yard_agent::service::Options::describe_settings();
        fs::write(&path, render_template("x", &settings, &[])).unwrap();
        let program = "p";
        let agent_options = yard_agent::service::Options::read(&path, program.into()).unwrap();
        let defaults =
            yard_agent::service::Options::new("/var/lib/yard/agent".into(), program.into());
        assert_eq!(agent_options, defaults);
        let settings = yard_coordinator::Options::describe_settings();
        fs::write(&path, render_template("x", &settings, &[("user", "yard")])).unwrap();
        let coordinator_options = yard_coordinator::Options::read(&path).unwrap();
        assert_eq!(coordinator_options.user.as_deref(), Some("yard"));
    }
}
