//! Generates the text of the systemd units.

use super::{Daemon, mounts};
use std::path::Path;
use yard_cli::failure::{Failure, exit};

/// The lowest port that a process can bind without `CAP_NET_BIND_SERVICE`.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The paths that a unit refers to.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnitPaths<'a> {
    /// The executable.
    pub(super) program: &'a Path,
    /// The daemon's configuration file.
    pub(super) config_path: &'a Path,
    /// The daemon's data directory.
    pub(super) data_dir: &'a Path,
    /// The directory of a coordinator's sealing keys; `None` for other daemons.
    pub(super) keys_dir: Option<&'a Path>,
}

/// The comment at the top of each unit. Its last line ends in `systemctl edit `, to which the
/// caller appends the unit's name.
const HEADER: &str = "\
# Written by yard, and overwritten by the next install. To change a setting on this machine, use a
# drop-in file: systemctl edit ";

/// Rejects a relative path, or one with characters that systemd would interpret in a unit.
pub(super) fn check_path(path: &Path) -> Result<(), Failure> {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "/._-+@".contains(c);
    if path.to_str().is_some_and(|text| text.starts_with('/') && text.chars().all(is_valid_char)) {
        Ok(())
    } else {
        let hint = "use an absolute path with only letters, digits and . _ - + @";
        Err(Failure::usage(
            format!("cannot use the path {} in a systemd unit", path.display()),
            hint,
        ))
    }
}

/// The unit of an agent. The agent runs as root, because it starts processes for all users. The
/// unit has no sandbox options, because jobs would inherit them. It is ordered after the unit of a
/// coordinator on the same host, so that at shutdown the agent stops first and can still report to
/// that coordinator.
pub(super) fn agent_unit(paths: UnitPaths<'_>) -> String {
    let UnitPaths { program, config_path, data_dir, .. } = paths;
    let program = program.display();
    let config_path = config_path.display();
    let node_identity_file = data_dir.join("identity/node");
    let StartSettings { unit_lines, service_lines } =
        start_settings(Daemon::Agent, data_dir, &node_identity_file, /* keys_dir */ None);
    format!(
        "\
{HEADER}yard-agent
[Unit]
Description=Trainyard agent: runs jobs on this machine
Wants=network-online.target
After=network-online.target nss-user-lookup.target time-sync.target remote-fs.target
# Stop before a coordinator on this host, to report the shutdown and the final state of the jobs.
After=yard-coordinator.service
{unit_lines}
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
{service_lines}
ExecStart={program} agent run --config {config_path}
ExecReload=/bin/kill -HUP $MAINPID
# Jobs outlive the agent. Their cgroups are outside this unit.
KillMode=process
OOMPolicy=continue
Restart=always
# Restart before the lease of running jobs expires.
RestartSec=500ms
# A restart does not fix a directory that belongs to no node.
RestartPreventExitStatus=65
TimeoutStartSec=5min
TimeoutStopSec=30s
WatchdogSec=2min
OOMScoreAdjust=-900
UMask=0022
# Upper limits for jobs.
LimitNOFILE=1048576
LimitNPROC=infinity
LimitMEMLOCK=infinity
LimitCORE=0:infinity
TasksMax=infinity

[Install]
WantedBy=multi-user.target
"
    )
}

/// The file that exists once `init`, `join` or `restore` has succeeded. The Raft log cannot serve
/// this purpose: after `join`, it exists only once the coordinator has started.
pub(super) fn coordinator_identity_file(data_dir: &Path) -> std::path::PathBuf {
    data_dir.join("identity").join(yard_runtime::identity::IDENTITY_FILE)
}

/// The unit of a coordinator, which is sandboxed to its directories and the network.
pub(super) fn coordinator_unit(paths: UnitPaths<'_>, user: &str, port: u16) -> String {
    let UnitPaths { program, config_path, data_dir, keys_dir } = paths;
    let program = program.display();
    let config_path = config_path.display();
    let data_dir_entry = data_dir.display();
    // The `-` prefix makes systemd ignore a path that does not exist.
    let keys_entry = keys_dir.map_or(String::new(), |keys_dir| format!(" -{}", keys_dir.display()));
    let identity_file = coordinator_identity_file(data_dir);
    let StartSettings { unit_lines, service_lines } =
        start_settings(Daemon::Coordinator, data_dir, &identity_file, keys_dir);
    let capability_settings = if port < UNPRIVILEGED_PORT_MIN {
        "AmbientCapabilities=CAP_NET_BIND_SERVICE\n\
                 CapabilityBoundingSet=CAP_NET_BIND_SERVICE"
    } else {
        "CapabilityBoundingSet="
    };
    let home_roots = ["/home", "/root", "/run/user"];
    let protect_home =
        if home_roots.iter().any(|home| data_dir.starts_with(home)) { "read-only" } else { "yes" };
    format!(
        "\
{HEADER}yard-coordinator
[Unit]
Description=Trainyard coordinator: queues and places jobs
Wants=network-online.target
After=network-online.target time-sync.target
{unit_lines}
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
{service_lines}
ExecStart={program} coordinator run --config {config_path}
ExecReload=/bin/kill -HUP $MAINPID
User={user}
Group={user}
Restart=always
RestartSec=500ms
# A restart does not fix a damaged data directory or a binary that is too old.
RestartPreventExitStatus=65 78
TimeoutStartSec=5min
TimeoutStopSec=30s
WatchdogSec=1min
OOMScoreAdjust=-800
UMask=0077
LimitNOFILE=1048576
# A core dump would contain the cluster's keys.
LimitCORE=0
ReadWritePaths={data_dir_entry}{keys_entry}
{capability_settings}
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome={protect_home}
PrivateTmp=yes
PrivateDevices=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
LockPersonality=yes
MemoryDenyWriteExecute=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service

[Install]
WantedBy=multi-user.target
"
    )
}

/// The unit of a service (a provider or a portal). The unit `yard-COMMAND` runs `yard COMMAND`.
/// `machines_are_local_processes` is true for a provider whose machines are its own child
/// processes, as with QEMU.
pub(super) fn service_unit(
    paths: UnitPaths<'_>,
    unit_name: &str,
    user: &str,
    machines_are_local_processes: bool,
) -> String {
    let UnitPaths { program, config_path, data_dir, .. } = paths;
    let command = unit_name.trim_start_matches("yard-");
    // `StateDirectory=` makes systemd set the directory's owner when the service starts. The
    // installer cannot set the owner itself when it installs into a machine image.
    let state_settings = data_dir.strip_prefix("/var/lib").map_or(String::new(), |relative_path| {
        format!("StateDirectory={}\nStateDirectoryMode=0700\n", relative_path.display())
    });
    let is_in_home = ["/home", "/root", "/run/user"].iter().any(|home| data_dir.starts_with(home));
    let protect_home = if is_in_home || machines_are_local_processes { "read-only" } else { "yes" };
    let mount_dependencies = mounts::dependencies([data_dir]);
    let directory_check = mounts::existence_check(data_dir);
    let program = program.display();
    let config_path = config_path.display();
    let data_dir = data_dir.display();
    let sandbox = if machines_are_local_processes { MACHINE_HOST_SANDBOX } else { SERVICE_SANDBOX };
    let usage_exit_code = exit::USAGE;
    let refused_exit_code = yard_service::EXIT_REFUSED;
    format!(
        "\
{HEADER}{unit_name}
[Unit]
Description=Trainyard {command} service
Wants=network-online.target
After=network-online.target time-sync.target yard-coordinator.service
{mount_dependencies}
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
{directory_check}
ExecStart={program} {command} --config {config_path}
User={user}
Restart=always
RestartSec=2s
# A restart does not fix an invalid configuration or a refusal by the cluster.
RestartPreventExitStatus={usage_exit_code} {refused_exit_code}
TimeoutStartSec=5min
TimeoutStopSec=30s
WatchdogSec=2min
UMask=0077
# A core dump would contain credentials.
LimitCORE=0
{state_settings}ReadWritePaths={data_dir}
ProtectHome={protect_home}
{sandbox}
[Install]
WantedBy=multi-user.target
"
    )
}

/// The lines that decide when an agent or a coordinator starts, for each section of its unit.
struct StartSettings {
    unit_lines: String,
    service_lines: String,
}

/// The daemon is skipped on a machine that has never joined a cluster, since the package enables it
/// everywhere. Once it has run, it waits for its directories instead.
fn start_settings(
    daemon: Daemon,
    data_dir: &Path,
    identity_file: &Path,
    keys_dir: Option<&Path>,
) -> StartSettings {
    let marker = daemon.started_marker();
    let marker = marker.display();
    let unit_lines = format!(
        "{}\n# Nothing runs before the machine has joined a cluster.\n\
         ConditionPathExists=|{}\nConditionPathExists=|{marker}",
        mounts::dependencies([data_dir].into_iter().chain(keys_dir)),
        identity_file.display()
    );
    // A key directory next to the data directory is on the same disk, and may not exist yet.
    let separate_keys_dir = keys_dir.filter(|keys_dir| keys_dir.parent() != data_dir.parent());
    let awaited_paths = [identity_file].into_iter().chain(separate_keys_dir);
    let mut lines: Vec<String> = awaited_paths.map(mounts::existence_check).collect();
    lines.push(format!("ExecStartPost=-+/usr/bin/install -D -m 644 /dev/null {marker}"));
    StartSettings { unit_lines, service_lines: lines.join("\n") }
}

/// The sandbox of a service that needs only its directory and the network. It omits
/// `MemoryDenyWriteExecute`, because the service may run interpreters with a JIT compiler.
pub(super) const SERVICE_SANDBOX: &str = "\
CapabilityBoundingSet=
NoNewPrivileges=yes
ProtectSystem=strict
PrivateTmp=yes
PrivateDevices=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
LockPersonality=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
";

/// The sandbox of a service that runs machines as child processes. It is minimal, because most
/// options imply `NoNewPrivileges`, which would disable QEMU's setuid bridge helper.
const MACHINE_HOST_SANDBOX: &str = "\
ProtectSystem=full
# Machines outlive the service.
KillMode=process
OOMPolicy=continue
TasksMax=infinity
LimitNOFILE=1048576
";

/// Keeps `systemd-logind` from removing the shared memory of jobs when their user logs out. Do not
/// reword its comment: the installer would report the file of an earlier version as locally edited.
pub(super) const LOGIND_CONFIG: &str = "\
# Written by yard: jobs of a user go on when the user logs out, and so must their shared memory.
[Login]
RemoveIPC=no
";

#[cfg(test)]
mod tests {
    use super::*;

    fn example_paths() -> UnitPaths<'static> {
        UnitPaths {
            program: Path::new("/usr/local/bin/yard"),
            config_path: Path::new("/etc/yard/x.toml"),
            data_dir: Path::new("/var/lib/yard/x"),
            keys_dir: None,
        }
    }

    /// All values that a unit assigns to `key`.
    fn setting_values<'a>(unit: &'a str, key: &str) -> Vec<&'a str> {
        let settings = unit.lines().filter_map(|line| line.split_once('='));
        settings.filter(|(line_key, _)| *line_key == key).map(|(_, value)| value).collect()
    }

    #[test]
    fn jobs_outlive_the_agent() {
        let unit = agent_unit(example_paths());
        assert_eq!(setting_values(&unit, "KillMode"), ["process"]);
        assert_eq!(setting_values(&unit, "OOMPolicy"), ["continue"]);
        assert_eq!(setting_values(&unit, "TasksMax"), ["infinity"]);
        assert_eq!(setting_values(&unit, "LimitMEMLOCK"), ["infinity"]);
        let command = "/usr/local/bin/yard agent run --config /etc/yard/x.toml";
        assert_eq!(setting_values(&unit, "ExecStart"), [command]);
        let conditions = ["|/var/lib/yard/x/identity/node", "|/etc/yard/agent.started"];
        assert_eq!(setting_values(&unit, "ConditionPathExists"), conditions);
        // Jobs would inherit the agent's mount namespace and system call filter.
        let restricting_prefixes =
            ["Private", "Protect", "Restrict", "SystemCall", "NoNewPrivileges", "User="];
        let lines = || unit.lines().filter(|line| !line.starts_with("RestartPrevent"));
        for prefix in restricting_prefixes {
            assert!(!lines().any(|line| line.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn coordinator_unit_has_minimal_privileges() {
        let unit = coordinator_unit(example_paths(), "yard", 7100);
        assert_eq!(setting_values(&unit, "User"), ["yard"]);
        assert_eq!(setting_values(&unit, "CapabilityBoundingSet"), [""]);
        assert_eq!(setting_values(&unit, "ReadWritePaths"), ["/var/lib/yard/x"]);
        assert_eq!(setting_values(&unit, "RestartPreventExitStatus"), ["65 78"]);
        assert_eq!(setting_values(&unit, "ProtectHome"), ["yes"]);
        let low_port_unit = coordinator_unit(example_paths(), "yard", 443);
        assert_eq!(setting_values(&low_port_unit, "AmbientCapabilities"), ["CAP_NET_BIND_SERVICE"]);
        let paths_in_home = UnitPaths { data_dir: Path::new("/home/ann/c"), ..example_paths() };
        assert_eq!(
            setting_values(&coordinator_unit(paths_in_home, "yard", 7100), "ProtectHome"),
            ["read-only"]
        );
    }

    #[test]
    fn restart_prevent_statuses_match_the_exit_codes_of_the_daemons() {
        let data_dir_code = yard_coordinator::EXIT_BAD_DATA_DIR;
        let version_code = yard_coordinator::EXIT_VERSION_TOO_OLD;
        let unit = coordinator_unit(example_paths(), "yard", 7100);
        let coordinator_codes = setting_values(&unit, "RestartPreventExitStatus");
        assert_eq!(coordinator_codes, [format!("{data_dir_code} {version_code}")]);
        let agent_codes = [yard_agent::service::EXIT_INVALID_DATA_DIR.to_string()];
        assert_eq!(
            setting_values(&agent_unit(example_paths()), "RestartPreventExitStatus"),
            agent_codes
        );
    }

    #[test]
    fn relative_paths_and_special_characters_are_rejected() {
        check_path(Path::new("/srv/yard/agent-1.d")).unwrap();
        for path in ["/a b", "/a%n", "relative", "/a$b", "/a\"b", "/a\\b", "/a\nb"] {
            assert!(check_path(Path::new(path)).is_err(), "{path}");
        }
    }
}
