//! The files of a development cluster. A *component* is one of its daemons: a coordinator, the
//! agent of a node, or a provider.
//!
//! | path below `~/.local/share/yard/dev` | contents |
//! |---|---|
//! | `coordinator/`, `coordinator.toml` | the first coordinator's data and configuration |
//! | `coordinator-2/`, `coordinator-2.toml`, ... | the same for each additional coordinator |
//! | `n1/`, `n1.toml`, ... | the same for the agent of each node |
//! | `provider-local/`, `provider-local.toml`, ... | the same for each provider in use |
//! | `gang/` | the rendezvous directory for the shims of a gang, shared by all nodes |
//! | `NAME.log`, `NAME.pid` | the log and the PID file of each component |

use crate::purge::{GANG_LAYOUT, SERVICE_LAYOUT, Target};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use yard_agent_base::own_files;
use yard_cli::failure::Failure;
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use yard_coordinator::{DATA_DIR_LAYOUT, KEYS_DIR_LAYOUT};
use yard_runtime::files;
use yard_runtime::ownership::{self, Entry};
use yard_sdk::context::Environment;

/// The component name of the first coordinator.
pub(super) const FIRST_COORDINATOR: &str = "coordinator";
/// How much of the end of a log is searched for its last lines. The exact value does not matter.
const LOG_TAIL_BYTES_MAX: usize = CONFIG_FILE_BYTES_MAX;

/// The names that `yard dev` and its daemons create in the root directory.
const OWN_FILES: ownership::Layout = &[
    Entry::Directory("coordinator | coordinator-#", DATA_DIR_LAYOUT),
    Entry::Directory("coordinator-keys | coordinator-#-keys", KEYS_DIR_LAYOUT),
    Entry::Tree(".coordinator.new | .coordinator.restore | .coordinator-#.join"),
    Entry::Directory("n#", own_files::DATA_DIRECTORY),
    Entry::Directory("provider-*", SERVICE_LAYOUT),
    Entry::Directory("gang", GANG_LAYOUT),
    Entry::File("coordinator.toml | coordinator-#.toml | n#.toml | provider-*.toml"),
    Entry::File("coordinator.log | coordinator-#.log | n#.log | provider-*.log"),
    Entry::File("coordinator.pid | coordinator-#.pid | n#.pid | provider-*.pid | lock"),
];

/// The component name of a coordinator. Numbers start at 1.
pub(super) fn coordinator_name(number: u16) -> String {
    match number {
        1 => FIRST_COORDINATOR.into(),
        number => format!("{FIRST_COORDINATOR}-{number}"),
    }
}

/// The paths of a development cluster, below its root directory.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    root: PathBuf,
}

impl Layout {
    /// The layout of the current user's cluster.
    pub(super) fn for_current_user(environment: &Environment) -> Result<Layout, Failure> {
        let default_data_home = || environment.home.as_ref().map(|home| home.join(".local/share"));
        let data_home = environment.data_home.clone().or_else(default_data_home);
        let hint = "set HOME, or XDG_DATA_HOME";
        let data_home =
            data_home.ok_or_else(|| Failure::usage("cannot determine the home directory", hint))?;
        Ok(Layout { root: data_home.join("yard/dev") })
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// A hash of the root directory, which distinguishes this cluster from others on this machine.
    pub(super) fn root_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.root.hash(&mut hasher);
        hasher.finish()
    }

    /// The data directory of a component.
    pub(super) fn data_dir(&self, component: &str) -> PathBuf {
        self.root.join(component)
    }

    pub(super) fn config_file(&self, component: &str) -> PathBuf {
        self.root.join(format!("{component}.toml"))
    }

    pub(super) fn log_file(&self, component: &str) -> PathBuf {
        self.root.join(format!("{component}.log"))
    }

    pub(super) fn pid_file(&self, component: &str) -> PathBuf {
        self.root.join(format!("{component}.pid"))
    }

    pub(super) fn gang_dir(&self) -> PathBuf {
        self.root.join("gang")
    }

    /// What `yard dev reset` deletes.
    pub(super) fn purge_targets(&self) -> [Target; 1] {
        [Target::Directory(self.root.clone(), OWN_FILES)]
    }

    /// Whether the cluster has been created. Foreign files keep a directory after a reset.
    pub(super) fn exists(&self) -> bool {
        let data_dir = self.data_dir(FIRST_COORDINATOR);
        ["identity/identity.pem", "data/meta"].iter().any(|name| data_dir.join(name).exists())
    }

    /// The component names of the existing coordinators, in numeric order.
    pub(super) fn coordinators(&self) -> Vec<String> {
        let exists = |name: &String| self.data_dir(name).exists();
        (1..=u16::MAX).map(coordinator_name).take_while(exists).collect()
    }

    /// The names of the existing nodes, in numeric order.
    pub(super) fn nodes(&self) -> Vec<String> {
        let node_name = |number: u16| format!("n{number}");
        (1..=u16::MAX).map(node_name).take_while(|node| self.config_file(node).exists()).collect()
    }

    /// The component names of the providers that have been started at least once.
    pub(super) fn providers(&self) -> Vec<String> {
        let components =
            super::providers::PROVIDER_NAMES.into_iter().map(super::providers::component_name);
        components.filter(|component| self.pid_file(component).exists()).collect()
    }

    /// The listen address of a coordinator. It must not change, since the Raft log records it.
    pub(super) fn coordinator_address(&self, component: &str) -> Result<String, Failure> {
        Ok(self.coordinator_options(component)?.listen.to_string())
    }

    /// The configuration of a coordinator.
    pub(super) fn coordinator_options(
        &self,
        component: &str,
    ) -> Result<yard_coordinator::Options, Failure> {
        let hint = "yard dev reset removes the cluster";
        let options = yard_coordinator::Options::read(&self.config_file(component));
        options.map_err(|error| Failure::local(&error, hint))
    }

    /// The listen addresses of all coordinators.
    pub(super) fn coordinator_addresses(&self) -> Result<Vec<String>, Failure> {
        self.coordinators().iter().map(|component| self.coordinator_address(component)).collect()
    }

    /// The last `line_count` lines of a component's log, indented.
    pub(super) fn log_tail(&self, component: &str, line_count: usize) -> String {
        let bytes = std::fs::read(self.log_file(component)).unwrap_or_default();
        let start_offset = bytes.len().saturating_sub(LOG_TAIL_BYTES_MAX);
        let text = String::from_utf8_lossy(&bytes[start_offset..]).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        let tail = &lines[lines.len().saturating_sub(line_count)..];
        tail.iter().map(|line| format!("    {line}\n")).collect()
    }
}

/// Writes a configuration file as TOML.
pub(super) fn write_config(path: &Path, config: &impl serde::Serialize) -> Result<(), Failure> {
    let text = toml::to_string(config).map_err(|error| Failure::local(&error, ""))?;
    files::write_durably(path, text.as_bytes(), files::PRIVATE_MODE)
        .map_err(|error| Failure::local(&error, ""))
}
