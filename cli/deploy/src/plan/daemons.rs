//! Decides what happens to each daemon, from the cluster file and the state of its host.

use super::settings::{self, WantedSettings};
use super::site::{self, SiteChange};
use crate::Problem;
use crate::file::{ClusterFile, Role, with_brackets};
use crate::host::{Daemon, HostState, directory_key};
use std::collections::BTreeMap;
use std::path::PathBuf;
use yard_runtime::digest;

/// The account that `yard coordinator install` creates.
const COORDINATOR_ACCOUNT: &str = "yard";

/// What a deployment has chosen for a host.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostChoices {
    pub(crate) program_sha256: String,
    /// The host name or IP address at which other hosts reach it.
    pub(crate) address: String,
    /// The name with which its agent joins.
    pub(crate) node_name: String,
}

/// What happens to a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// It is installed, joins the cluster, and starts.
    Create,
    /// It gets another program, other settings or its missing systemd unit, and restarts.
    Update,
    /// It is up to date but stopped, so it is only started.
    Start,
}

/// The change of one daemon.
#[derive(Clone, Debug)]
pub(crate) struct DaemonChange {
    pub(crate) host_index: usize,
    pub(crate) role: Role,
    pub(crate) action: Action,
    pub(crate) program_sha256: String,
    /// Whether an existing daemon gets another program.
    pub(crate) changes_program: bool,
    /// The new configuration file, if it changes.
    pub(crate) config: Option<NewConfig>,
    /// The files in `/etc/yard` that change, by name.
    pub(crate) files: BTreeMap<String, Vec<u8>>,
    /// Whether to pass `--restrict-metadata` to `yard provider install`.
    pub(crate) restricts_metadata: bool,
    /// The change of its proxy and its CA, if any.
    pub(crate) site: Option<SiteChange>,
}

/// A configuration file to write.
#[derive(Clone, Debug)]
pub(crate) struct NewConfig {
    pub(crate) text: String,
    /// The settings in `text` that came from the cluster file. The host stores them, and the next
    /// deployment reads them as `applied_settings`, to remove those that the cluster file no longer
    /// has.
    pub(crate) applied_text: String,
}

impl DaemonChange {
    /// A change that installs `program_sha256`, and leaves the settings as they are.
    pub(crate) fn of_program(host_index: usize, role: Role, program_sha256: &str) -> DaemonChange {
        DaemonChange {
            host_index,
            role,
            action: Action::Update,
            program_sha256: program_sha256.into(),
            changes_program: true,
            config: None,
            files: BTreeMap::new(),
            restricts_metadata: false,
            site: None,
        }
    }

    pub(crate) fn changes_settings(&self) -> bool {
        self.config.is_some()
            || !self.files.is_empty()
            || self.restricts_metadata
            || self.site.is_some()
    }
}

/// The inputs that all hosts share.
pub(crate) struct PlanInputs<'a> {
    pub(crate) file: &'a ClusterFile,
    /// The contents of the local files that the cluster file names.
    pub(crate) file_contents: &'a BTreeMap<PathBuf, Vec<u8>>,
    /// The `HOST:PORT` of each coordinator, including new ones.
    pub(crate) coordinator_addresses: &'a [String],
}

/// The changes of one host. A daemon that the cluster file no longer lists is still upgraded,
/// because all daemons of a host share one program.
pub(crate) fn plan_host(
    inputs: &PlanInputs<'_>,
    host_index: usize,
    state: &HostState,
    choices: &HostChoices,
) -> Result<Vec<DaemonChange>, Problem> {
    let installation = &state.installation;
    let program_sha256 = choices.program_sha256.as_str();
    let runs_wanted_program =
        |role: Role| installation.program_sha256_of(role) == Some(program_sha256);
    // If all daemons run the wanted program but `/usr/local/bin/yard` is another one, their next
    // restart would change their version. Updating any one daemon replaces that file.
    let mut is_installed_program_stale = state.installed_roles().all(runs_wanted_program)
        && installation.program.as_ref().is_none_or(|program| program.sha256 != program_sha256);
    let mut changes = Vec::new();
    for role in Role::ALL {
        let daemon = installation.daemon(role);
        let is_listed = state.host.roles.contains(&role);
        if !is_listed && !state.installed_roles().any(|active| active == role) {
            continue;
        }
        let mut change = DaemonChange::of_program(host_index, role, program_sha256);
        change.changes_program = daemon.membership.is_some() && !runs_wanted_program(role);
        if is_listed {
            add_settings(&mut change, inputs, state, choices)?;
        }
        let needs_update = change.changes_program
            || change.changes_settings()
            || !daemon.has_unit
            || is_installed_program_stale;
        // The first daemon's change replaces a stale program, so the others need no update for it.
        is_installed_program_stale = false;
        change.action = match (&daemon.membership, &daemon.running_sha256) {
            (None, _) => Action::Create,
            (Some(_), _) if needs_update => Action::Update,
            (Some(_), None) if is_listed => Action::Start,
            (Some(_), _) => continue,
        };
        changes.push(change);
    }
    Ok(changes)
}

fn add_settings(
    change: &mut DaemonChange,
    inputs: &PlanInputs<'_>,
    state: &HostState,
    choices: &HostChoices,
) -> Result<(), Problem> {
    let role = change.role;
    let daemon = state.installation.daemon(role);
    let wanted = wanted_settings(inputs, role, state, choices);
    let current_text = daemon.config_text.as_deref().unwrap_or_default();
    let text =
        settings::merge(current_text, &daemon.applied_settings, &wanted).map_err(|error| {
            let message = format!("/etc/yard/{}.toml is invalid: {}", role.name(), error.message());
            Problem::error(state.display_name(), message, "correct that file on the host")
        })?;
    if let Some(text) = text {
        let changed = Daemon { config_text: Some(text.clone()), ..Daemon::default() };
        check_fixed_settings(state, role, &changed)?;
        change.config = Some(NewConfig { text, applied_text: wanted.required.to_string() });
    }
    for (name, path) in inputs.file.daemons.get(&role).iter().flat_map(|settings| &settings.files) {
        let contents = &inputs.file_contents[path];
        let checksum = digest::sha256_hex(contents);
        if daemon.membership.is_none()
            || state.installation.file_checksums.get(name) != Some(&checksum)
        {
            change.files.insert(name.clone(), contents.clone());
        }
    }
    let ca = inputs.file.ca_file.as_ref().map(|path| inputs.file_contents[path].as_slice());
    change.site = site::plan(inputs.file.proxy.as_ref(), ca, daemon);
    change.restricts_metadata = role == Role::Provider
        && inputs.file.restrict_metadata
        && !state.installation.has_metadata_rule;
    Ok(())
}

fn wanted_settings(
    inputs: &PlanInputs<'_>,
    role: Role,
    state: &HostState,
    choices: &HostChoices,
) -> WantedSettings {
    let mut required = inputs.file.config_of(&state.host, role);
    let mut defaults = toml::Table::new();
    let daemon = state.installation.daemon(role);
    let is_new = daemon.membership.is_none();
    match role {
        // Without any settings, `install` writes its commented template, which sets `user`. A file
        // that is generated here replaces the template, and so must set `user` too.
        Role::Coordinator if is_new && !required.is_empty() => {
            defaults.insert("user".into(), COORDINATOR_ACCOUNT.into());
        }
        Role::Coordinator => {}
        Role::Agent => {
            // After a reinstallation of its host, an agent's configuration may be written by hand.
            let is_reattached = !daemon.has_unit && daemon.config_text.is_some();
            if let Some(address) = &state.host.address {
                required.insert("address".into(), address.as_str().into());
            } else if is_new || is_reattached || daemon.applied_settings.contains_key("address") {
                defaults.insert("address".into(), choices.address.as_str().into());
            }
            if !state.host.labels.is_empty() {
                let shared = required.get("labels").and_then(toml::Value::as_array);
                let labels = combine_labels(shared.map_or(&[], Vec::as_slice), &state.host.labels);
                required.insert("labels".into(), labels.into());
            }
        }
        Role::Portal | Role::Provider => {
            if is_new || daemon.applied_settings.contains_key("coordinators") {
                required
                    .entry("coordinators")
                    .or_insert(inputs.coordinator_addresses.to_vec().into());
            }
        }
    }
    WantedSettings { required, defaults }
}

/// Combines the labels that all agents share with a host's own. An own label replaces a shared one
/// with the same key.
fn combine_labels(shared: &[toml::Value], own: &[String]) -> Vec<toml::Value> {
    let key_of = |label: &str| label.split('=').next().unwrap_or_default().to_string();
    let is_replaced = |label: &str| own.iter().any(|own_label| key_of(own_label) == key_of(label));
    let kept = shared.iter().filter(|label| !label.as_str().is_some_and(is_replaced)).cloned();
    kept.chain(own.iter().map(|label| label.as_str().into())).collect()
}

/// Refuses a change that would separate a daemon from its data or from its cluster. `changed` holds
/// the daemon's new configuration.
fn check_fixed_settings(state: &HostState, role: Role, changed: &Daemon) -> Result<(), Problem> {
    let daemon = state.installation.daemon(role);
    let coordinator_keys: &[&str] = &["keys", "user", "listen"];
    let role_specific_keys = if role == Role::Coordinator { coordinator_keys } else { &[] };
    let mut keys = role_specific_keys.iter().copied().chain([directory_key(role)]);
    match keys.find(|key| daemon.setting(key) != changed.setting(key)) {
        Some(key) if daemon.membership.is_some() => Err(Problem::error(
            state.display_name(),
            format!("`{}.config.{key}` cannot be changed once the host has joined", role.name()),
            format!(
                "restore the setting; or change /etc/yard/{}.toml on the host first, together with \
                 whatever depends on it",
                role.name()
            ),
        )),
        _ => Ok(()),
    }
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn with_port(host: &str, port: u16) -> String {
    format!("{}:{port}", with_brackets(host))
}
