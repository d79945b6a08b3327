//! Checks the hosts, and makes the plan of an installation or an upgrade. This module changes
//! nothing on the hosts or in the cluster.

mod changes;

use crate::cluster::ClusterView;
use crate::file::{ClusterFile, Role};
use crate::host::HostState;
use crate::plan::addresses::{self, OwnAddresses};
use crate::plan::identities;
use crate::plan::pools::{self, PoolChange};
use crate::plan::{self, HostChoices, Plan, PlanInputs, membership, roles, rollout, users};
use crate::preflight::{self, ConnectedHost, HostCheck, HostFacts};
use crate::program::Program;
use crate::{Deployment, Problem, Severity, local, parallel};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The largest local file that is copied to the hosts, apart from the program.
const FILE_BYTES_MAX: u64 = 1 << 20;
const DEFAULT_COORDINATOR_PORT: u16 = 7100;
const DEFAULT_AGENT_PORT: u16 = 7101;
const DEFAULT_PORTAL_PORT: u16 = 8443;

/// The local files of a deployment.
#[derive(Default)]
pub(crate) struct LocalFiles {
    /// At most one for each CPU architecture.
    programs: Vec<Program>,
    /// The keys, certificates and setup scripts that the cluster file names.
    contents: BTreeMap<PathBuf, Vec<u8>>,
}

impl LocalFiles {
    pub(crate) fn read(
        file: &ClusterFile,
        own_program: &Path,
        scratch_dir: &Path,
        problems: &mut Vec<Problem>,
    ) -> LocalFiles {
        let mut files = LocalFiles::default();
        let default_programs = [own_program.to_path_buf()];
        for path in if file.programs.is_empty() { &default_programs } else { &file.programs[..] } {
            match Program::read(path, scratch_dir) {
                Ok(program) if files.program_for(&program.architecture).is_some() => {
                    let message = format!("it is the second program for {}", program.architecture);
                    problems.push(Problem::error(
                        &path.display().to_string(),
                        message,
                        "remove one",
                    ));
                }
                Ok(program) => files.programs.push(program),
                Err(problem) => problems.push(problem),
            }
        }
        let daemon_files = file.daemons.values().flat_map(|daemon| daemon.files.values());
        let flags = file.pools.iter().flat_map(|pool| &pool.flags);
        let setup_scripts = flags.filter_map(|flag| pools::setup_path(flag));
        for path in daemon_files.chain(&file.ca_file).map(PathBuf::as_path).chain(setup_scripts) {
            let contents = read_small_file(path).unwrap_or_else(|reason| {
                let message = format!("cannot copy this file to the hosts: {reason}");
                problems.push(Problem::error(&path.display().to_string(), message, ""));
                Vec::new()
            });
            if file.ca_file.as_deref() == Some(path)
                && !contents.is_empty()
                && let Err(cause) = plan::site::check_ca(&contents)
            {
                let message = format!("cannot use this file as `ca_file`: {cause}");
                let fix = "name a file with only the CA's certificates, in PEM format";
                problems.push(Problem::error(&path.display().to_string(), message, fix));
            }
            files.contents.insert(path.into(), contents);
        }
        files
    }

    fn program_for(&self, architecture: &str) -> Option<&Program> {
        self.programs.iter().find(|program| program.architecture == architecture)
    }
}

/// A plan, with the local files that it needs.
pub(crate) struct Prepared {
    pub(crate) plan: Plan,
    /// The program of each host, by host index. If a host lacks one, an error is reported, and the
    /// list is incomplete.
    pub(crate) programs: Vec<Program>,
    /// The cluster, if it exists and has a leader.
    pub(crate) view: Option<ClusterView>,
    files: LocalFiles,
}

impl Prepared {
    /// A line for each change.
    pub(crate) fn describe(&self, deployment: &Deployment<'_>) -> Vec<String> {
        let mut lines = self.plan.describe(&deployment.states);
        if rollout::needs_downtime(&deployment.states) {
            lines.insert(0, "stop the outdated daemons together; there is no rollback".into());
        }
        lines.extend(crate::backups::describe(deployment, &self.plan, self.view.as_ref()));
        let no_cluster = ClusterView::default();
        let is_new =
            deployment.coordinator_hosts().is_empty() && deployment.options.restore.is_none();
        if self.view.is_some() || is_new {
            let commands = users::commands(
                deployment.file,
                &self.plan.users,
                self.view.as_ref().unwrap_or(&no_cluster),
            );
            lines.extend(commands.iter().map(|arguments| format!("yard {}", arguments.join(" "))));
            let (pool_changes, _) = self.plan_pools(deployment, self.view.as_ref());
            lines.extend(pool_changes.iter().map(PoolChange::command));
        } else {
            lines.push("configure the users and pools, once the cluster has a leader".into());
        }
        lines
    }

    /// The local files, for another plan.
    pub(crate) fn into_files(self) -> LocalFiles {
        self.files
    }

    /// The changes to the pools of `view`, and warnings about them.
    pub(crate) fn plan_pools(
        &self,
        deployment: &Deployment<'_>,
        view: Option<&ClusterView>,
    ) -> (Vec<PoolChange>, Vec<Problem>) {
        let applied = deployment.applied_pool_flags();
        pools::plan(deployment.file, &self.files.contents, &applied, view)
    }
}

/// Makes the plan, and adds every problem to `problems`. After an error, the plan is incomplete.
pub(crate) fn prepare(
    deployment: &Deployment<'_>,
    files: LocalFiles,
    problems: &mut Vec<Problem>,
) -> Prepared {
    let Deployment { file, states, .. } = deployment;
    deployment.console.step("checking the hosts");
    let view = deployment.read_cluster().map(|(_, view)| view);
    let plan = changes::plan_users(deployment, view.as_ref(), problems);
    let mut prepared = Prepared { plan, programs: Vec::new(), view, files };
    let facts = collect_facts(deployment, &prepared, problems);
    let hosts = states.iter().zip(facts.iter().flatten());
    let storage_problems: Vec<Problem> = hosts
        .flat_map(|(state, facts)| preflight::check_storage(file, state, &facts.storage))
        .collect();
    let lacks_disk = storage_problems.iter().any(|problem| problem.severity == Severity::Error);
    problems.extend(storage_problems);
    if lacks_disk {
        return prepared;
    }
    problems.extend(check_cluster(deployment, &prepared));
    problems.extend(crate::backups::check(deployment));
    let Some(facts) = facts else { return prepared };

    let Prepared { plan, programs, view, files } = &mut prepared;
    let own = changes::own_addresses(deployment, &facts);
    let (addresses, host_problems) = check_hosts(deployment, &facts, &own, files, view.as_ref());
    problems.extend(host_problems);
    let hosts = states.iter().map(|state| &state.host).zip(&facts);
    let nodes: Vec<_> = hosts.filter(|(host, _)| host.roles.contains(&Role::Agent)).collect();
    if let Some(operator) = view.as_ref().and_then(|view| view.user(&plan.operator))
        && !operator.unix.is_empty()
        && nodes.iter().all(|(_, facts)| facts.accounts.contains_key(&operator.unix))
    {
        users::put_first(&mut plan.users, operator);
    }
    let unlisted_users = preflight::unlisted_users(&plan.users, view.as_ref());
    let accounts =
        preflight::plan_all_accounts(&plan.users, &unlisted_users, file.create_accounts, &nodes);
    plan.accounts = accounts.to_create;

    let hostnames: Vec<&str> = facts.iter().map(|facts| facts.hostname.as_str()).collect();
    let node_names = roles::choose_node_names(states, &hostnames, problems);
    for (index, node_name) in node_names.into_iter().enumerate() {
        let program = files.program_for(&facts[index].architecture);
        programs.extend(program.cloned());
        let program_sha256 = program.map(|program| program.sha256.clone()).unwrap_or_default();
        let address = addresses[states[index].display_name()].clone();
        if states[index].host.roles.contains(&Role::Coordinator) {
            let port = port_of(file, &states[index], Role::Coordinator).unwrap_or_default();
            plan.coordinator_addresses.insert(index, plan::with_port(&address, port));
        }
        plan.choices_by_host.push(HostChoices { program_sha256, address, node_name });
    }
    changes::plan_addresses(deployment, plan, &own, view.as_ref(), problems);
    // Without a leader, the users' accounts are guesses, which must not keep the cluster from
    // getting one. The plan is made again after the move.
    if view.is_some() || plan.moves.is_empty() {
        problems.extend(accounts.problems);
    }
    problems.extend(plan_daemons(deployment, plan, files));
    // `states` omits unreachable hosts, which would appear to be missing from the file.
    if deployment.has_all_hosts() {
        changes::compare_membership(deployment, plan, &own, view.as_ref(), problems);
    }
    prepared
}

/// Compares the cluster file and the program with the cluster that the hosts belong to.
fn check_cluster(deployment: &Deployment<'_>, prepared: &Prepared) -> Vec<Problem> {
    let states = &deployment.states;
    let mut problems = Vec::new();
    let coordinators = deployment.coordinator_hosts().into_iter().map(|index| &states[index]);
    for state in coordinators.filter(|state| state.installation.is_being_destroyed) {
        let message = "the removal of its coordinator's cluster was interrupted";
        problems.push(Problem::error(
            state.display_name(),
            message,
            "finish it with --destroy, and the same file as then",
        ));
    }
    let versions =
        prepared.files.programs.iter().filter_map(|program| local::version(&program.path));
    if let Some(version) = versions.min() {
        problems.extend(rollout::check_not_older(states, version));
    }
    // `states` omits unreachable hosts, so this check would mistake such a host for one that the
    // file does not list.
    // A restore compares the hosts with its backup instead.
    let is_before_restore =
        deployment.options.restore.is_some() && deployment.coordinator_hosts().is_empty();
    if deployment.has_all_hosts() && !is_before_restore {
        problems.extend(membership::check_one_cluster(states));
    }
    problems.extend(identities::check_clones(states, prepared.view.as_ref()));
    let (_, pool_warnings) = prepared.plan_pools(deployment, prepared.view.as_ref());
    problems.extend(pool_warnings);
    let provider = deployment.file.daemons.get(&Role::Provider);
    if provider.and_then(|provider| provider.config.get("driver")?.as_str()) == Some("local") {
        let message = "the driver `local` runs only jobs of the Unix account yard-provider";
        let fix = "use it only for trials, with `account: yard-provider` for your user";
        problems.push(Problem::warning("provider.config", message, fix));
    }
    problems
}

/// The facts about each host; `None` if any are missing.
fn collect_facts(
    deployment: &Deployment<'_>,
    Prepared { plan, view, .. }: &Prepared,
    problems: &mut Vec<Problem>,
) -> Option<Vec<HostFacts>> {
    let unlisted_users = preflight::unlisted_users(&plan.users, view.as_ref());
    let users = plan.users.iter().chain(&unlisted_users);
    let mut accounts: Vec<String> = users.map(|user| user.account.clone()).collect();
    let operator = view.as_ref().and_then(|view| view.user(&plan.operator));
    accounts.extend(operator.map(|user| user.unix.clone()).filter(|account| !account.is_empty()));
    let script = preflight::facts_script(&accounts);
    let results =
        parallel::map(&deployment.all_hosts(), deployment.options.parallel_max, |index| {
            let storage = preflight::storage_script(deployment.file, &deployment.states[*index]);
            let script = format!("{script}{storage}");
            let before_ms = wall_ms();
            let output = deployment.connections[*index].query(&script).map_err(|error| error.0);
            output.and_then(|output| HostFacts::parse(&output, before_ms, wall_ms())).map_err(
                |error| {
                    let message = format!("cannot inspect the host: {error}");
                    Problem::error(deployment.states[*index].display_name(), message, "")
                },
            )
        });
    problems.extend(results.iter().filter_map(|result| result.as_ref().err().cloned()));
    results.into_iter().map(Result::ok).collect()
}

/// Checks each host and the network. Returns the hosts' addresses by display name, and the
/// problems.
fn check_hosts(
    deployment: &Deployment<'_>,
    facts: &[HostFacts],
    own: &[OwnAddresses],
    files: &LocalFiles,
    view: Option<&ClusterView>,
) -> (BTreeMap<String, String>, Vec<Problem>) {
    let Deployment { file, states, connections, .. } = deployment;
    let installed_roles: Vec<BTreeSet<Role>> = states.iter().map(roles_with_ports).collect();
    let known_addresses = addresses::known(states, own, view);
    let mut checks = Vec::new();
    let mut endpoints = Vec::new();
    for (index, state) in states.iter().enumerate() {
        let port = |role: Role| port_of(file, state, role);
        let directory = |role: &Role| (*role, preflight::data_directory(file, state, *role));
        let known_address = known_addresses[index].as_deref();
        checks.push(HostCheck {
            data_directories: state.host.roles.iter().map(directory).collect(),
            host: &state.host,
            facts: &facts[index],
            program: files.program_for(&facts[index].architecture),
            installed_roles: installed_roles[index].clone(),
            ports: state.host.roles.iter().filter_map(|role| Some((*role, port(*role)?))).collect(),
        });
        endpoints.push(ConnectedHost {
            host: &state.host,
            facts: &facts[index],
            connection: &connections[index],
            ssh_hostname: connections[index].ssh_hostname(),
            known_address,
            may_have_moved: known_address.is_some_and(|address| own[index].lacks(address)),
            coordinator_port: port(Role::Coordinator).unwrap_or_default(),
            agent_port: port(Role::Agent).unwrap_or_default(),
            installed_roles: &installed_roles[index],
        });
    }
    let mut problems = preflight::check_hosts(file, &checks);
    let network = preflight::check_network(&endpoints, deployment.options.parallel_max);
    problems.extend(network.problems);
    (network.addresses, problems)
}

/// The roles whose ports a host's daemons may already use.
fn roles_with_ports(state: &HostState) -> BTreeSet<Role> {
    let old_coordinator = state.superseded_coordinator().filter(|old| old.is_running);
    state.installed_roles().chain(old_coordinator.map(|_| Role::Coordinator)).collect()
}

fn plan_daemons(deployment: &Deployment<'_>, plan: &mut Plan, files: &LocalFiles) -> Vec<Problem> {
    let coordinator_addresses: Vec<String> = plan.coordinator_addresses.values().cloned().collect();
    let inputs = PlanInputs {
        file: deployment.file,
        file_contents: &files.contents,
        coordinator_addresses: &coordinator_addresses,
    };
    let mut problems = Vec::new();
    for (index, state) in deployment.states.iter().enumerate() {
        let mut state = state.clone();
        if let Some(text) = plan.repaired_agent_configs.get(&index) {
            state.installation.daemons[Role::Agent as usize].config_text = Some(text.clone());
        }
        match plan::plan_host(&inputs, index, &state, &plan.choices_by_host[index]) {
            Ok(changes) => plan.daemons.extend(changes),
            Err(problem) => problems.push(problem),
        }
    }
    // It is enough to check one configuration for each set of a host's own settings: the others
    // that differ between hosts were validated when the cluster file was read.
    let mut checked = Vec::new();
    for change in &plan.daemons {
        let own = deployment.states[change.host_index].host.configs.get(&change.role);
        let has_settings = own.is_some() || deployment.file.daemons.contains_key(&change.role);
        let Some(config) = change.config.as_ref().filter(|_| has_settings) else { continue };
        if !checked.contains(&(change.role, own)) {
            checked.push((change.role, own));
            problems.extend(local::check_config(deployment, change.role, &config.text));
        }
    }
    problems
}

/// The port that a daemon listens on: from the cluster file, or else from the configuration on its
/// host, or else the default.
fn port_of(file: &ClusterFile, state: &HostState, role: Role) -> Option<u16> {
    let setting = |key: &str| state.setting(file, role, key);
    if let Some(listen) = setting("listen") {
        return listen.parse::<SocketAddr>().ok().map(|address| address.port());
    }
    match role {
        Role::Coordinator => Some(DEFAULT_COORDINATOR_PORT),
        Role::Agent => Some(DEFAULT_AGENT_PORT),
        Role::Portal => {
            let url = setting("url").unwrap_or_default();
            let authority = url.split('/').nth(2).unwrap_or_default();
            let url_port = authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            Some(url_port.unwrap_or(DEFAULT_PORTAL_PORT))
        }
        Role::Provider => None,
    }
}

fn read_small_file(path: &Path) -> Result<Vec<u8>, String> {
    match path.metadata().map_err(|error| error.to_string())?.len() {
        0 => Err("it is empty".into()),
        1..=FILE_BYTES_MAX => std::fs::read(path).map_err(|error| error.to_string()),
        _ => Err("it is larger than 1 MiB".into()),
    }
}

fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
