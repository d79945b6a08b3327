//! The units of systemd.

use std::path::Path;
use yard_cli::failure::{Failure, exit};

/// Ports below this one are for those that may.
const PORT_FREE: u16 = 1024;

/// What a unit is made of.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnitPaths<'a> {
    /// The program.
    pub(super) program: &'a Path,
    /// Its file of settings.
    pub(super) settings: &'a Path,
    /// The directory of the daemon.
    pub(super) directory: &'a Path,
    /// Where a coordinator has the keys of secrets.
    pub(super) keys: Option<&'a Path>,
}

const HEAD: &str = "\
# Written by yard, and overwritten by the next install. To change a setting on this machine, use a
# drop-in file: systemctl edit ";

/// Refuses a path that would mean something else in a unit.
pub(super) fn check_path(path: &Path) -> Result<(), Failure> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "/._-+@".contains(c);
    if path.to_str().is_some_and(|text| text.starts_with('/') && text.chars().all(legal)) {
        Ok(())
    } else {
        let hint = "use an absolute path with only letters, digits and . _ - + @";
        Err(Failure::usage(
            format!("cannot use the path {} in a systemd unit", path.display()),
            hint,
        ))
    }
}

/// The unit of an agent. It runs as root, as it starts processes of all users; what it starts
/// inherits what stands here, so there is nothing that would restrict jobs.
pub(super) fn agent(words: UnitPaths<'_>) -> String {
    let UnitPaths { program, settings, directory, .. } = words;
    let program = program.display();
    let settings = settings.display();
    let node = directory.join("identity/node");
    let node = node.display();
    format!(
        "\
{HEAD}yard-agent
[Unit]
Description=Trainyard agent: runs jobs on this machine
Wants=network-online.target
After=network-online.target nss-user-lookup.target time-sync.target remote-fs.target
# If there is one here: it must learn of a shutdown, and of the final state of the jobs.
After=yard-coordinator.service
# A machine that is no node yet has nothing to run: yard agent join.
ConditionPathExists={node}
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
ExecStart={program} agent run --config {settings}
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

/// The unit of a coordinator. It needs its directory and the network, and gets nothing else.
pub(super) fn coordinator(words: UnitPaths<'_>, user: &str, port: u16) -> String {
    let UnitPaths { program, settings, directory, keys } = words;
    let program = program.display();
    let settings = settings.display();
    let folder = directory.display();
    let keys = keys.map_or(String::new(), |keys| format!(" -{}", keys.display()));
    let data = directory.join("data");
    let data = data.display();
    let capabilities = if port < PORT_FREE {
        "AmbientCapabilities=CAP_NET_BIND_SERVICE\n\
                 CapabilityBoundingSet=CAP_NET_BIND_SERVICE"
    } else {
        "CapabilityBoundingSet="
    };
    let homes = ["/home", "/root", "/run/user"];
    let home =
        if homes.iter().any(|home| directory.starts_with(home)) { "read-only" } else { "yes" };
    format!(
        "\
{HEAD}yard-coordinator
[Unit]
Description=Trainyard coordinator: queues and places jobs
Wants=network-online.target
After=network-online.target time-sync.target
# Without a cluster there is nothing to run: yard coordinator init, or join.
ConditionPathExists={data}
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
ExecStart={program} coordinator run --config {settings}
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
ReadWritePaths={folder}{keys}
{capabilities}
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome={home}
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

/// The unit `yard-COMMAND` of a service, which `yard COMMAND` runs.
pub(super) fn service(paths: UnitPaths<'_>, unit: &str, user: &str, runs_machines: bool) -> String {
    let UnitPaths { program, settings, directory, .. } = paths;
    let command = unit.trim_start_matches("yard-");
    // systemd then gives the directory to the account, which an image does not have yet.
    let state = directory.strip_prefix("/var/lib").map_or(String::new(), |below| {
        format!("StateDirectory={}\nStateDirectoryMode=0700\n", below.display())
    });
    let is_in_home = ["/home", "/root", "/run/user"].iter().any(|home| directory.starts_with(home));
    let home = if is_in_home || runs_machines { "read-only" } else { "yes" };
    let program = program.display();
    let settings = settings.display();
    let directory = directory.display();
    let sandbox = if runs_machines { MACHINE_HOST } else { SERVICE_SANDBOX };
    let usage = exit::USAGE;
    let refused = yard_service::EXIT_REFUSED;
    format!(
        "\
{HEAD}{unit}
[Unit]
Description=Trainyard {command} service
Wants=network-online.target
After=network-online.target time-sync.target yard-coordinator.service
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
ExecStart={program} {command} --config {settings}
User={user}
Restart=always
RestartSec=2s
# A restart does not fix an invalid configuration or a refusal by the cluster.
RestartPreventExitStatus={usage} {refused}
TimeoutStartSec=5min
TimeoutStopSec=30s
WatchdogSec=2min
UMask=0077
# A core dump would contain credentials.
LimitCORE=0
{state}ReadWritePaths={directory}
ProtectHome={home}
{sandbox}
[Install]
WantedBy=multi-user.target
"
    )
}

/// For a service that needs only its directory and the network. It may run interpreters with a JIT
/// compiler, so memory can be both writable and executable.
const SERVICE_SANDBOX: &str = "\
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

/// For a service whose children are machines. Most sandbox options imply `NoNewPrivileges`, which
/// would disable QEMU's setuid bridge helper.
const MACHINE_HOST: &str = "\
ProtectSystem=full
# Machines outlive the service.
KillMode=process
OOMPolicy=continue
TasksMax=infinity
LimitNOFILE=1048576
";

/// What keeps the system from removing shared memory of jobs when their user logs out.
pub(super) const LOGIN: &str = "\
# Written by yard: jobs of a user go on when the user logs out, and so must their shared memory.
[Login]
RemoveIPC=no
";

#[cfg(test)]
mod tests {
    use super::*;

    fn words() -> UnitPaths<'static> {
        UnitPaths {
            program: Path::new("/usr/local/bin/yard"),
            settings: Path::new("/etc/yard/x.toml"),
            directory: Path::new("/var/lib/yard/x"),
            keys: None,
        }
    }

    /// The values of a key.
    fn values<'a>(unit: &'a str, key: &str) -> Vec<&'a str> {
        let lines = unit.lines().filter_map(|line| line.split_once('='));
        lines.filter(|(found, _)| *found == key).map(|(_, value)| value).collect()
    }

    #[test]
    fn jobs_outlive_the_agent() {
        let unit = agent(words());
        assert_eq!(values(&unit, "KillMode"), ["process"]);
        assert_eq!(values(&unit, "OOMPolicy"), ["continue"]);
        assert_eq!(values(&unit, "TasksMax"), ["infinity"]);
        assert_eq!(values(&unit, "LimitMEMLOCK"), ["infinity"]);
        let run = "/usr/local/bin/yard agent run --config /etc/yard/x.toml";
        assert_eq!(values(&unit, "ExecStart"), [run]);
        let node = "/var/lib/yard/x/identity/node";
        assert_eq!(values(&unit, "ConditionPathExists"), [node]);
        // A mount namespace or a filter of the agent would be one of all jobs.
        let narrow = ["Private", "Protect", "Restrict", "SystemCall", "NoNewPrivileges", "User="];
        let lines = || unit.lines().filter(|line| !line.starts_with("RestartPrevent"));
        for word in narrow {
            assert!(!lines().any(|line| line.starts_with(word)), "{word}");
        }
    }

    #[test]
    fn a_coordinator_gets_no_more_than_it_needs() {
        let unit = coordinator(words(), "yard", 7100);
        assert_eq!(values(&unit, "User"), ["yard"]);
        assert_eq!(values(&unit, "CapabilityBoundingSet"), [""]);
        assert_eq!(values(&unit, "ReadWritePaths"), ["/var/lib/yard/x"]);
        assert_eq!(values(&unit, "RestartPreventExitStatus"), ["65 78"]);
        assert_eq!(values(&unit, "ProtectHome"), ["yes"]);
        let low = coordinator(words(), "yard", 443);
        assert_eq!(values(&low, "AmbientCapabilities"), ["CAP_NET_BIND_SERVICE"]);
        let home = UnitPaths { directory: Path::new("/home/ann/c"), ..words() };
        assert_eq!(values(&coordinator(home, "yard", 7100), "ProtectHome"), ["read-only"]);
    }

    #[test]
    fn codes_that_a_restart_does_not_mend_are_those_of_the_processes() {
        let [folder, version] = [yard_coordinator::EXIT_FOLDER, yard_coordinator::EXIT_VERSION];
        let unit = coordinator(words(), "yard", 7100);
        let codes = values(&unit, "RestartPreventExitStatus");
        assert_eq!(codes, [format!("{folder} {version}")]);
        let codes = [yard_agent::service::EXIT_DIRECTORY.to_string()];
        assert_eq!(values(&agent(words()), "RestartPreventExitStatus"), codes);
    }

    #[test]
    fn paths_that_systemd_would_read_as_something_else_are_refused() {
        check_path(Path::new("/srv/yard/agent-1.d")).unwrap();
        for path in ["/a b", "/a%n", "relative", "/a$b", "/a\"b", "/a\\b", "/a\nb"] {
            assert!(check_path(Path::new(path)).is_err(), "{path}");
        }
    }
}
