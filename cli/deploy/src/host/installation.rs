//! What is installed on a host: its programs, and the state of each daemon.

use super::addresses::{certified_address, known_coordinators};
use crate::file::Role;
use crate::shell;
use crate::ssh::{Connection, RemoteError};
use crate::version::Version;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::collections::{BTreeMap, BTreeSet};
use yard_runtime::identity::{CertificateInfo, Principal};

/// The definitions of the `print_*` shell functions, which read the state of a host.
const SHELL_FUNCTIONS: &str = concat!(include_str!("paths.sh"), include_str!("observe.sh"));

/// A program on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InstalledProgram {
    pub(crate) sha256: String,
    /// `None` if `--version` prints no version, as when the host cannot execute the program.
    pub(crate) version: Option<Version>,
}

/// A daemon's cluster and its id in that cluster, according to its certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Membership {
    pub(crate) cluster_id: String,
    /// The id of the coordinator, the node or the service.
    pub(crate) id: u64,
}

/// The state of a daemon on a host. The default is one that was never installed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Daemon {
    /// The text of its configuration file.
    pub(crate) config_text: Option<String>,
    /// The settings that the last deployment took from the cluster file.
    pub(crate) applied_settings: toml::Table,
    /// Whether its systemd unit is installed.
    pub(crate) has_unit: bool,
    /// `None` until it has joined a cluster.
    pub(crate) membership: Option<Membership>,
    /// The SHA-256 of the program that the daemon is running; `None` if it is not running.
    pub(crate) running_sha256: Option<String>,
    /// Whether a deployment was interrupted between an update and its verification.
    pub(crate) is_unverified: bool,
    /// The SHA-256 of the environment file with the site's proxy and CA, if it has one.
    pub(crate) site_sha256: Option<String>,
    /// The host name or IP address in its certificate.
    pub(crate) certified_address: Option<String>,
    /// For an agent, the `HOST:PORT` of the coordinators that it has learned from the cluster.
    pub(crate) known_coordinators: Vec<String>,
    /// The incarnation of a coordinator's cluster, which each restore raises. It is 0 for other
    /// roles, and 0 or 1 before the first restore.
    pub(crate) incarnation: u32,
    /// Set instead of `membership` and `running_sha256` for a coordinator that a restore replaces.
    pub(crate) superseded: Option<SupersededCoordinator>,
}

/// A coordinator that must never run again, because a restore replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SupersededCoordinator {
    pub(crate) membership: Membership,
    pub(crate) is_running: bool,
}

impl Daemon {
    /// Whether the host has the daemon's unit, its certificate or its configuration.
    pub(crate) fn exists(&self) -> bool {
        self.has_unit || self.membership.is_some() || self.config_text.is_some()
    }

    /// The data directory of this daemon, which has the role `role`.
    pub(crate) fn data_directory(&self, role: Role) -> String {
        let configured = self.setting(directory_key(role));
        configured.unwrap_or_else(|| format!("/var/lib/yard/{}", role.name()))
    }

    /// The value of a top-level string in its configuration.
    pub(crate) fn setting(&self, key: &str) -> Option<String> {
        let config: toml::Table = self.config_text.as_ref()?.parse().ok()?;
        config.get(key)?.as_str().map(String::from)
    }
}

/// The programs, daemons and files of Trainyard that are installed on a host.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Installation {
    /// `/usr/local/bin/yard`.
    pub(crate) program: Option<InstalledProgram>,
    /// The program before the last upgrade.
    pub(crate) rollback_program: Option<InstalledProgram>,
    /// The oldest version that a daemon runs instead of `program`.
    pub(crate) oldest_daemon_version: Option<Version>,
    /// The oldest version among the shims of running jobs.
    pub(crate) oldest_shim_version: Option<Version>,
    /// The SHA-256 of each program that is already stored on the host, and so needs no upload.
    pub(crate) stored_programs: BTreeSet<String>,
    /// The daemon of each role, in the order of [`Role::ALL`].
    pub(crate) daemons: [Daemon; 4],
    /// The SHA-256 of the files in `/etc/yard` that the cluster file names.
    pub(crate) file_checksums: BTreeMap<String, String>,
    /// The flags that the last deployment took from the cluster file, by pool.
    pub(crate) applied_pool_flags: BTreeMap<String, Vec<String>>,
    /// The text of `backup-schedule.toml`.
    pub(crate) backup_schedule: Option<String>,
    /// Whether the firewall rule of `provider install --restrict-metadata` is installed.
    pub(crate) has_metadata_rule: bool,
    /// Whether an upgrade has reached this host, and has not finished on all hosts yet.
    pub(crate) is_upgrading: bool,
    /// Whether `--destroy` has begun to remove the cluster, and has not finished.
    pub(crate) is_being_destroyed: bool,
    /// The argument of a `--restore` that has chosen this host, and has not finished.
    pub(crate) unfinished_restore: Option<String>,
    /// The messages of that restore, as JSON lines.
    pub(crate) restore_messages: String,
    /// The cluster id and the incarnation of the last restore that included this host.
    pub(crate) last_restore: Option<(String, u32)>,
    /// The contents of the file with which two deployments exclude each other.
    pub(crate) lock_text: String,
}

impl Installation {
    pub(crate) fn daemon(&self, role: Role) -> &Daemon {
        &self.daemons[role as usize]
    }

    /// Whether the host has a daemon, or the leftovers of an interrupted deployment.
    pub(crate) fn has_anything(&self) -> bool {
        self.daemons.iter().any(Daemon::exists)
            || self.is_being_destroyed
            || !self.stored_programs.is_empty()
    }

    /// The SHA-256 of the program that a daemon runs, or would run if it were started.
    pub(crate) fn program_sha256_of(&self, role: Role) -> Option<&str> {
        let installed = self.program.as_ref().map(|program| program.sha256.as_str());
        self.daemon(role).running_sha256.as_deref().or(installed)
    }

    /// Reads the state of a host, and changes nothing. `file_names` are the files in `/etc/yard`
    /// whose checksums are needed.
    pub(crate) fn observe(
        connection: &Connection,
        file_names: &[&str],
    ) -> Result<Installation, RemoteError> {
        // Unlike `query`, `run` waits for the scripts of an interrupted deployment to finish.
        let mut output = connection.run(&format!("{SHELL_FUNCTIONS}print_configurations"))?;
        // The configurations are read first, because they name the daemons' data directories.
        let configured = Installation::parse(&output)?;
        let mut script = format!("{SHELL_FUNCTIONS}print_programs\n");
        for role in Role::ALL {
            let directory = configured.daemon(role).data_directory(role);
            let words = ["print_daemon", role.name(), &directory, joined_marker(role)];
            script += &format!("{}\n", shell::join(words));
        }
        for name in file_names {
            script += &format!("print_file_checksum {}\n", shell::quote(name));
        }
        output += &connection.query(&script)?;
        Installation::parse(&output)
    }

    fn parse(output: &str) -> Result<Installation, RemoteError> {
        let values: BTreeMap<&str, &str> =
            output.lines().filter_map(|line| line.split_once(' ')).collect();
        let with_prefix = |prefix: &'static str| {
            let entries = values.iter();
            entries.filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, *value)))
        };
        let program = |key: &str| {
            let version = values.get(format!("{key}.version").as_str());
            let version = version.and_then(|text| Version::parse(text));
            Some(InstalledProgram { sha256: values.get(key)?.to_string(), version })
        };
        let oldest =
            |prefix| with_prefix(prefix).filter_map(|(_, text)| Version::parse(text)).min();
        let mut installation = Installation {
            oldest_daemon_version: oldest("running."),
            oldest_shim_version: oldest("shim."),
            program: program("program"),
            rollback_program: program("rollback"),
            stored_programs: with_prefix("stored.").map(|(sha256, _)| sha256.into()).collect(),
            daemons: Default::default(),
            file_checksums: with_prefix("file.")
                .map(|(name, sha256)| (name.into(), sha256.into()))
                .collect(),
            applied_pool_flags: with_prefix("pool.")
                .filter_map(|(name, hex)| {
                    Some((name.into(), serde_json::from_str(&decode_hex(hex)).ok()?))
                })
                .collect(),
            backup_schedule: values.get("backup_schedule").map(|hex| decode_hex(hex)),
            has_metadata_rule: values.contains_key("metadata_rule"),
            is_upgrading: values.contains_key("upgrading"),
            is_being_destroyed: values.contains_key("destroying"),
            unfinished_restore: values.get("restoring").map(|hex| decode_hex(hex)),
            restore_messages: decode_hex(values.get("restore_messages").unwrap_or(&"")),
            last_restore: values.get("last_restore").and_then(|text| {
                let (cluster_id, incarnation) = text.split_once(' ')?;
                Some((cluster_id.into(), incarnation.parse().ok()?))
            }),
            lock_text: values.get("lock").map(|hex| decode_hex(hex)).unwrap_or_default(),
        };
        for role in Role::ALL {
            installation.daemons[role as usize] = parse_daemon(role, &values)?;
        }
        Ok(installation)
    }
}

/// The setting that names the data directory of a daemon.
pub(crate) fn directory_key(role: Role) -> &'static str {
    if role == Role::Coordinator { "folder" } else { "directory" }
}

/// The file in the data directory that exists once the daemon has joined a cluster.
fn joined_marker(role: Role) -> &'static str {
    match role {
        Role::Agent => "identity/node",
        Role::Coordinator | Role::Portal | Role::Provider => "identity/identity.pem",
    }
}

fn parse_daemon(role: Role, values: &BTreeMap<&str, &str>) -> Result<Daemon, RemoteError> {
    let value = |key: &str| values.get(format!("{}.{key}", role.name()).as_str()).copied();
    let unreadable = || RemoteError(format!("the certificate of the {} is damaged", role.name()));
    let membership = value("certificate").map(|hex| parse_membership(&decode_hex(hex)));
    let incarnation = value("incarnation").map_or(Ok(0), |hex| decode_hex(hex).trim().parse());
    let incarnation = incarnation.map_err(|_| {
        RemoteError("the file `life` in the coordinator's data directory is damaged".into())
    })?;
    Ok(Daemon {
        config_text: value("config").map(decode_hex),
        applied_settings: value("applied")
            .and_then(|hex| decode_hex(hex).parse().ok())
            .unwrap_or_default(),
        has_unit: value("unit").is_some(),
        membership: membership.map(|membership| membership.ok_or_else(unreadable)).transpose()?,
        running_sha256: value("running").map(String::from),
        is_unverified: value("unverified").is_some(),
        site_sha256: value("site").map(String::from),
        certified_address: value("certificate").and_then(|hex| certified_address(&decode_hex(hex))),
        known_coordinators: value("members")
            .and_then(|hex| known_coordinators(&hex_to_bytes(hex)))
            .unwrap_or_default(),
        incarnation,
        superseded: None,
    })
}

fn parse_membership(pem: &str) -> Option<Membership> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let info = CertificateInfo::from_der(&certificate).ok()?;
    let id = match info.principal {
        Principal::Member(member) => member.0,
        Principal::Node(node) => node.0.into(),
        Principal::User(user) => user.0.into(),
    };
    Some(Membership { cluster_id: info.cluster.to_string(), id })
}

/// Decodes the hexadecimal contents of a file into the text that a daemon would read. The file may
/// begin with a byte order mark.
fn decode_hex(hex: &str) -> String {
    let bytes = hex_to_bytes(hex);
    match yard_common::decode::to_text(&bytes) {
        Ok(text) => text.into(),
        Err(_) => String::from_utf8_lossy(&bytes).into_owned(),
    }
}

fn hex_to_bytes(hex: &str) -> Vec<u8> {
    let decode_pair = |pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    hex.as_bytes().chunks(2).filter_map(decode_pair).collect()
}
