//! The commands that need no cluster, such as `init` and `completion`. `login` and `doctor` are
//! here too, because they open their own connections instead of being given one.

use crate::args::{self, DoctorArgs, GlobalArgs, LoginArgs};
use crate::error_pages;
use crate::failure::{Failure, exit};
use crate::input::read_stdin_text;
use crate::output::{print_message, print_to_stdout};
use crate::session::note_coordinator_wait;
use std::path::Path;
use std::time::Duration;
use yard_client::{Client, ClientError, Options};
use yard_portal::device::Approval;
use yard_present::view::doctor::{
    EXPIRY_WARNING_MS, Finding, certificate_expiry_finding, cluster_findings, coordinator_findings,
    cordon_findings, finding, finding_from_alarm, health_findings, relayed_node_findings,
    shortage_findings, version_mismatch_finding,
};
use yard_present::{json, text, view};
use yard_proto::v1;
use yard_runtime::files;
use yard_runtime::ownership::{self, Entry, IDENTITY_FILES, Layout};
use yard_sdk::context::{Contexts, Environment, SelectedContext, check_name};
use yard_sdk::ssh_tunnel::{self, SshTunnel};
use yard_sdk::{Cluster, ConnectOptions, now_wall_ms};

/// The fix that `yard doctor` prints if no coordinator is reachable.
const UNREACHABLE_FIX: &str = "check the address, and run `systemctl status yard-coordinator` on \
    its host; start a local cluster with `yard dev`. If all coordinators are lost, run `yard \
    deploy FILE --restore latest`";

/// A context name that is derived from a host name is truncated to this many characters.
const CONTEXT_NAME_LEN_MAX: usize = 63;
/// How long a login waits for the list of coordinators.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Logs in to a cluster, and saves the login as a context.
pub(crate) async fn login(args: &LoginArgs) -> Result<u8, Failure> {
    let config_directory = Environment::from_process().config_directory()?;
    let mut contexts = Contexts::load(&config_directory)?;
    let host_and_port = args
        .address
        .split("://")
        .last()
        .and_then(|without_scheme| without_scheme.split('/').next())
        .unwrap_or_default();
    let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _)| host);
    let name = match &args.name {
        Some(name) => name.clone(),
        None => context_name_from_host(host),
    };
    check_name(&name)?;
    let tunnel = requested_ssh_tunnel(args)?;
    let approval_from_token =
        |token| Approval { token, coordinators: vec![args.address.clone()], warnings: Vec::new() };
    // Without a token, the address is that of a portal, whose single sign-on provides one.
    let Approval { token, coordinators, .. } = match args.token.as_deref() {
        Some("-") => approval_from_token(read_stdin_text()?),
        Some(token) => approval_from_token(token.into()),
        None => super::portal::authorize_with_sso(&args.address).await?,
    };
    // Do not reuse an SSH session: a new one for each connection gives more exact errors.
    let login_tunnel = tunnel.clone().map(SshTunnel::without_shared_logins);
    let login_result =
        yard_client::login_through(login_tunnel.as_ref(), &coordinators, &token).await?;
    let address_list = coordinators.join(",");
    let context_directory = contexts.add(&config_directory, &name, coordinators);
    login_result.identity.save(&context_directory).map_err(|error| Failure::local(&error, ""))?;
    if let Some(tunnel) = &tunnel {
        ssh_tunnel::save(&context_directory, tunnel)?;
    }
    contexts.save(&config_directory)?;
    // With a tunnel, do not cache the coordinators' addresses. Fetching them would need a second
    // SSH login, which may prompt the user again.
    if tunnel.is_none() {
        cache_coordinators(&name, address_list).await;
    }
    print_message(&format!(
        "logged in as {} at {}; the context is {name}",
        login_result.name, args.address
    ));
    let certificate = login_result.identity.certificate_info();
    if !certificate.is_renewable() {
        print_message(&format!(
            "note: log in again after {}",
            text::timestamp(certificate.not_after_wall_ms)
        ));
    }
    Ok(0)
}

/// Caches the addresses of all coordinators, so that a new context survives the loss of the one at
/// which the user logged in. Errors are ignored, since later commands cache the addresses too.
async fn cache_coordinators(context_name: &str, address_list: String) {
    let options = ConnectOptions {
        context: Some(context_name.into()),
        // Override `YARD_ADDR`, which may refer to another cluster.
        address: Some(address_list),
        ..ConnectOptions::default()
    };
    let Ok(cluster) = Cluster::connect_with(options).await else { return };
    // The client discovers the coordinators during its first successful call.
    let call = cluster.client.who_am_i(v1::WhoAmIRequest {});
    let _ = tokio::time::timeout(DISCOVERY_TIMEOUT, call).await;
    cluster.cache_coordinators();
}

fn requested_ssh_tunnel(args: &LoginArgs) -> Result<Option<SshTunnel>, Failure> {
    if args.ssh.routes.is_empty() {
        return Ok(None);
    }
    let directory = std::env::current_dir().map_err(|error| Failure::local(&error, ""))?;
    Ok(Some(ssh_tunnel::from_routes(&args.ssh.routes, &directory)?))
}

/// Derives a context name from a host name: `10.0.0.1` becomes `10-0-0-1`.
fn context_name_from_host(host: &str) -> String {
    let to_name_char =
        |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let name: String = host.chars().map(to_name_char).collect();
    let name = name.trim_matches('-');
    if name.is_empty() {
        "default".into()
    } else {
        name.chars().take(CONTEXT_NAME_LEN_MAX).collect()
    }
}

/// Prints the page of an error code.
pub(crate) fn explain(code: &str) -> Result<u8, Failure> {
    print_to_stdout(error_pages::page(code)?)?;
    Ok(0)
}

/// Lists the contexts (saved cluster logins) on this machine.
pub(crate) fn list_contexts(global: &GlobalArgs) -> Result<u8, Failure> {
    let contexts = Contexts::load(&Environment::from_process().config_directory()?)?;
    let details = contexts.contexts.iter().map(|(name, context)| {
        // A damaged context is listed too. A command that uses it reports the cause.
        let identity = context.load_identity().ok();
        let tunnel = context.ssh_tunnel().ok().flatten();
        let routes = tunnel.iter().flat_map(SshTunnel::routes);
        json::ContextDetails {
            context: json::Context {
                name: name.clone(),
                current: contexts.current.as_ref() == Some(name),
                addresses: context.addresses.clone(),
            },
            ssh: routes.map(|route| route.destination.clone()).collect(),
            cluster_id: identity.map(|identity| identity.certificate_info().cluster.to_string()),
        }
    });
    let listing = view::admin::context_details_listing(&details.collect::<Vec<_>>());
    print_to_stdout(&listing.render(global.output.unwrap_or_default()))?;
    Ok(0)
}

/// Removes a context, with the files that `yard` has created for it.
pub(crate) async fn remove_context(name: &str) -> Result<u8, Failure> {
    let config_directory = Environment::from_process().config_directory()?;
    let mut contexts = Contexts::load(&config_directory)?;
    let context = contexts.select(Some(name), None, &Environment::default())?.context;
    contexts.remove(name);
    contexts.save(&config_directory)?;
    if let Ok(Some(tunnel)) = context.ssh_tunnel() {
        // Close the SSH sessions that the tunnel keeps open for reuse.
        tunnel.close_shared_logins().await;
    }
    // The user may have edited `config.toml`, so that another context uses the same files.
    let directory = config_directory.join("contexts").join(name);
    let is_shared = contexts
        .contexts
        .values()
        .any(|other| other.identity.starts_with(&directory) || other.ca.starts_with(&directory));
    if check_name(name).is_ok() && !is_shared {
        remove_context_files(&directory)?;
    }
    print_message(&format!("removed context {name}"));
    Ok(0)
}

/// Deletes the files that `yard` has created in a context's directory, and names all others.
///
/// # Errors
/// If a file cannot be deleted.
pub fn remove_context_files(directory: &Path) -> Result<(), Failure> {
    const LAYOUT: Layout = &[IDENTITY_FILES, Entry::File("members.toml | ssh.toml")];
    let fix = format!("delete {}", directory.display());
    let result = ownership::purge(directory, LAYOUT, &mut ownership::remove_entry);
    for path in result.map_err(|error| Failure::local(&error, fix))?.foreign {
        print_message(&format!("kept {}", path.display()));
    }
    Ok(())
}

/// Makes `name` the current context.
pub(crate) fn use_context(name: &str) -> Result<u8, Failure> {
    let config_directory = Environment::from_process().config_directory()?;
    let mut contexts = Contexts::load(&config_directory)?;
    contexts.switch(name)?;
    contexts.save(&config_directory)?;
    print_message(&format!("switched to context {name}"));
    Ok(0)
}

/// The job file that `yard init` writes.
const JOB_FILE_TEMPLATE: &str = "\
# A job for `yard run job.yaml`. `yard schema` prints every field with its default.
name: hello
nodes: 1
resources: { cpus: 1, memory: 512MiB }     # of each node; gpus: h100:8 adds GPUs
command: echo \"hello from rank $YARD_RANK of $YARD_WORLD_SIZE on $YARD_NODE_NAME\"
time_limit: 10m
code: .                                    # run in a copy of this directory
checkpoint: true                           # after a failure, resume with the files that it saved
auto_resume: true                          # restart after hangs and transient errors
# outputs: { model: { path: out } }        # results to store, for `yard files get`
# image: python:3.12                       # a container image as its file system
";

/// Writes a template job file. Never overwrites an existing file.
pub(crate) fn init(path: &Path) -> Result<u8, Failure> {
    if path.exists() {
        let message = format!("{} already exists", path.display());
        return Err(Failure::new(
            exit::FAILED,
            message,
            "choose another file name: yard init FILE",
        ));
    }
    files::write_durably(path, JOB_FILE_TEMPLATE.as_bytes(), files::PUBLIC_MODE)
        .map_err(|error| Failure::local(&error, ""))?;
    print_message(&format!("wrote {}; next: yard run {}", path.display(), path.display()));
    Ok(0)
}

/// Prints completions for a shell.
pub(crate) fn completion(shell: clap_complete::Shell) -> Result<u8, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut args::command(), "yard", &mut script);
    print_to_stdout(&String::from_utf8_lossy(&script))?;
    Ok(0)
}

/// Diagnoses the login and the cluster. The exit code is 1 if a problem is found.
pub(crate) async fn doctor(global: &GlobalArgs, args: &DoctorArgs) -> Result<u8, Failure> {
    let mut findings = Vec::new();
    // An error stops the checks, and is reported as the last finding.
    if let Err(failure) = run_doctor_checks(global, &mut findings).await {
        // The usual fix refers to this command.
        let has_usual_fix = failure.fix == Failure::from(ClientError::NoAddress).fix;
        let fix = if has_usual_fix { UNREACHABLE_FIX } else { &failure.fix };
        findings.push(finding(&failure.message, fix));
        print_message("note: the remaining checks did not run");
    }
    let format = global.output.unwrap_or_default();
    if args.deep {
        let readiness = super::readiness::check(global).await;
        print_to_stdout(&view::readiness::render(&findings, &readiness, format))?;
        return Ok(u8::from(!findings.is_empty() || !readiness.failed.is_empty()));
    }
    print_to_stdout(&view::doctor::render(&findings, format))?;
    Ok(u8::from(!findings.is_empty()))
}

/// Returns a description of the login's source (a credential or a context), and the connection
/// options that other commands would use.
pub(super) fn client_options(
    global: &GlobalArgs,
    environment: &Environment,
) -> Result<(String, Options), Failure> {
    let context_flag = global.context.as_deref();
    let address_flag = global.address.as_deref();
    let address_override = address_flag.or(environment.address.as_deref());
    if context_flag.is_none()
        && let Some(options) =
            yard_sdk::credential::options(address_override, note_coordinator_wait)?
    {
        return Ok(("credential".into(), options));
    }
    let SelectedContext { name, context, addresses_only: has_explicit_addresses } = Contexts::load(
        &environment.config_directory()?,
    )?
    .select(context_flag, address_flag, environment)?;
    let options = context.client_options(
        context.load_identity()?,
        has_explicit_addresses,
        note_coordinator_wait,
    );
    Ok((format!("context {name}"), options))
}

/// Runs the checks of `yard doctor`, and appends each problem to `findings`.
async fn run_doctor_checks(
    global: &GlobalArgs,
    findings: &mut Vec<Finding>,
) -> Result<(), Failure> {
    let environment = Environment::from_process();
    let (login_source, options) = client_options(global, &environment)?;
    let identity = options.identity.clone();
    let expires_wall_ms = identity.certificate_info().not_after_wall_ms;
    findings.extend(certificate_expiry_finding(expires_wall_ms, now_wall_ms()));
    print_message(&format!("{login_source}: {}", options.addresses.join(", ")));
    let client = Client::connect(&options)?;
    let status = client.status(v1::StatusRequest::default()).await?;
    // All other checks need a quorum, and so do their fixes.
    if let Some(alarm) = view::cluster::quorum_alarm(&status) {
        findings.push(finding_from_alarm(alarm));
        print_message("note: the remaining checks did not run, because they need a quorum");
        return Ok(());
    }
    let local_now_wall_ms = now_wall_ms();
    findings.extend(cluster_findings(&status, local_now_wall_ms));
    findings.extend(coordinator_findings(&status));
    findings.extend(find_former_coordinators(&client, &options.addresses, &status).await);
    findings.extend(version_mismatch_finding(&status.members));
    findings.extend(status.alarms.iter().map(finding_from_alarm));
    view::backups::notes(&status).iter().for_each(|note| print_message(note));
    let replication = client.replication_status(v1::ReplicationStatusRequest::default()).await;
    if let Some(replication) =
        ok_or_add_finding("stored data", replication.map_err(Failure::from), findings)
    {
        findings.extend(view::replication::findings(&replication));
    }
    // List the nodes at the leader, because only the leader knows which control streams are relayed
    // by another coordinator.
    let is_leader = |coordinator: &&v1::Member| {
        status.leader.as_ref().is_some_and(|leader| leader.member_id == coordinator.id)
    };
    let leader_address = status.members.iter().find(is_leader).map(|leader| leader.address.clone());
    let addresses = leader_address.into_iter().chain(options.addresses.clone()).collect();
    let leader_client = Client::connect(&Options { addresses, ..options })?;
    let no_pool_filter = "";
    let nodes = super::nodes::list_nodes(&leader_client, no_pool_filter).await?;
    findings.extend(cordon_findings(&nodes));
    findings.extend(shortage_findings(&nodes));
    findings.extend(health_findings(&nodes));
    findings.extend(view::doctor::shared_loopback_finding(&nodes));
    findings.extend(relayed_node_findings(&nodes, &status));
    findings.extend(view::old_agents::findings(&nodes, &status.version));
    if let Some(pools) =
        ok_or_add_finding("pools", super::pools::list_pools(&leader_client).await, findings)
    {
        check_leases(&pools, &status, findings);
    }
    let include_deleted = false;
    let machines =
        super::scale::list_machines(&leader_client, no_pool_filter, include_deleted).await;
    if let Some(machines) = ok_or_add_finding("machines", machines, findings) {
        let unsaved_data_problems = machines.rows.iter().filter_map(view::vm::unsaved_data_problem);
        findings.extend(unsaved_data_problems.map(|(problem, fix)| finding(problem, fix)));
    }
    if let Some(users) =
        ok_or_add_finding("administrators", super::users::list_users(&client).await, findings)
    {
        let certificate_remaining_ms = expires_wall_ms.saturating_sub(now_wall_ms());
        let own_user_id = identity.certificate_info().principal.numeric_id();
        findings.extend(check_sole_administrator(&users, own_user_id, certificate_remaining_ms));
        findings.extend(view::sso::findings(&users));
    }
    check_scheduling(&client, findings).await;
    Ok(())
}

/// Probes the user's `addresses` that belong to no coordinator of a restored cluster.
async fn find_former_coordinators(
    client: &Client,
    addresses: &[String],
    status: &v1::StatusResponse,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for address in addresses {
        let is_current = status.members.iter().any(|coordinator| coordinator.address == *address);
        if status.incarnation > 1 && !is_current && client.is_former_coordinator(address).await {
            let problem = format!(
                "a coordinator from before the restore runs at {address}; jobs that users submit \
                 to it never start"
            );
            let fix = "list its host in the cluster file, even as a plain node, and run `yard \
                       deploy`; or run `systemctl disable --now yard-coordinator` there";
            findings.push(finding(problem, fix));
        }
    }
    findings
}

/// Checks that each pool's lease is neither longer than the coordinators allow, nor too short for
/// the cluster's size.
fn check_leases(pools: &[v1::Pool], status: &v1::StatusResponse, findings: &mut Vec<Finding>) {
    findings.extend(view::lease::findings(pools, &status.members));
    for coordinator in
        status.members.iter().filter(|coordinator| coordinator.longest_lease_ms.is_none())
    {
        print_message(&format!(
            "note: did not check longest_lease_ms of coordinator {}, which did not report it",
            coordinator.id
        ));
    }
    for note in view::doctor::short_lease_notes(pools) {
        print_message(&note);
    }
}

/// Checks reservations, guarantees and queue rules.
async fn check_scheduling(client: &Client, findings: &mut Vec<Finding>) {
    let scheduling = client.scheduling(v1::GetSchedulingRequest {}).await.map_err(Failure::from);
    if let Some(scheduling) = ok_or_add_finding("scheduling", scheduling, findings) {
        findings.extend(view::doctor::reservation_findings(&scheduling.reservations));
        let notes = view::doctor::scheduling_notes(&scheduling);
        notes.iter().for_each(|note| print_message(note));
    }
}

/// Returns the data that a check needs. If fetching it failed, adds a finding that `subject` could
/// not be checked. If the user lacks permission, prints a note instead, because that is not a
/// problem of the cluster.
fn ok_or_add_finding<T>(
    subject: &str,
    result: Result<T, Failure>,
    findings: &mut Vec<Finding>,
) -> Option<T> {
    match result {
        Ok(data) => return Some(data),
        Err(failure) if failure.exit_code == exit::DENIED => {
            print_message(&format!("note: did not check {subject}: {}", failure.message));
        }
        Err(failure) => {
            let problem = format!("cannot check {subject}: {}", failure.message);
            findings.push(finding(problem, &failure.fix));
        }
    }
    None
}

/// Checks for the risk of losing all administrative access. Returns a finding if the caller is the
/// only administrator, and their certificate expires soon. In all other cases with a single
/// administrator, only prints a note, because that is usual on a one-person cluster.
fn check_sole_administrator(
    users: &[v1::User],
    own_user_id: u64,
    certificate_remaining_ms: u64,
) -> Option<Finding> {
    let is_admin =
        |grant: &v1::Grant| grant.workspace.is_empty() && grant.role == v1::Role::Admin as i32;
    let mut admins = users.iter().filter(|user| !user.disabled && user.grants.iter().any(is_admin));
    let (Some(sole_admin), None) = (admins.next(), admins.next()) else { return None };
    let name = &sole_admin.name;
    let fix = "yard user add NAME --role admin; yard user invite NAME. To recover lost \
         credentials, run as root on a coordinator: yard coordinator login";
    if u64::from(sole_admin.id) == own_user_id && certificate_remaining_ms < EXPIRY_WARNING_MS {
        let remaining = text::duration(certificate_remaining_ms);
        let problem =
            format!("the certificate of {name}, the only administrator, expires in {remaining}");
        return Some(finding(problem, fix));
    }
    print_message(&format!(
        "note: {name} is the only administrator; add a second one in case those credentials \
         are lost"
    ));
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::spec::Draft;

    #[test]
    fn template_job_file_is_valid() {
        let draft = Draft::read(JOB_FILE_TEMPLATE.as_bytes(), Some("job.yaml"));
        let spec = draft.validate().unwrap();
        assert_eq!(spec.name(), "hello");
    }

    #[test]
    fn failed_check_is_a_finding_unless_permission_is_denied() {
        let mut findings = Vec::new();
        for code in [exit::DENIED, exit::UNREACHABLE] {
            let failure = Failure::new(code, "no answer", "retry");
            assert_eq!(ok_or_add_finding::<()>("pools", Err(failure), &mut findings), None);
        }
        assert_eq!(findings, [finding("cannot check pools: no answer", "retry")]);
    }

    #[test]
    fn init_never_overwrites() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("job.yaml");
        assert_eq!(init(&path), Ok(0));
        assert_eq!(init(&path).unwrap_err().exit_code, exit::FAILED);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), JOB_FILE_TEMPLATE);
    }

    #[test]
    fn derived_context_names_are_valid() {
        for (host, name) in [
            ("10.0.0.1", "10-0-0-1"),
            ("Head.Example.org", "head-example-org"),
            ("[::1]", "1"),
            ("::", "default"),
        ] {
            assert_eq!(context_name_from_host(host), name);
            assert!(check_name(&context_name_from_host(host)).is_ok());
        }
    }

    #[test]
    fn sole_administrator_is_warned_before_their_certificate_expires() {
        let admin_id: u32 = 0;
        let operator_id: u32 = 1;
        let user = |id, role: v1::Role| {
            let grants = vec![v1::Grant { workspace: String::new(), role: role.into() }];
            v1::User { id, name: format!("u{id}"), grants, ..v1::User::default() }
        };
        let mut users = vec![
            user(admin_id, v1::Role::Admin),
            user(operator_id, v1::Role::Operator),
            v1::User { disabled: true, ..user(2, v1::Role::Admin) },
        ];
        let expiry_finding =
            check_sole_administrator(&users, admin_id.into(), EXPIRY_WARNING_MS - 1).unwrap();
        assert_eq!(
            expiry_finding.problem,
            "the certificate of u0, the only administrator, expires in 2d23h"
        );
        assert_eq!(check_sole_administrator(&users, admin_id.into(), EXPIRY_WARNING_MS), None);
        assert_eq!(
            check_sole_administrator(&users, operator_id.into(), 0),
            None,
            "the caller is only an operator"
        );
        // Enable the second administrator.
        users[2].disabled = false;
        assert_eq!(check_sole_administrator(&users, admin_id.into(), 0), None);
    }

    #[test]
    fn completion_script_contains_commands_and_flags() {
        let mut script = Vec::new();
        clap_complete::generate(
            clap_complete::Shell::Bash,
            &mut args::command(),
            "yard",
            &mut script,
        );
        let script = String::from_utf8(script).unwrap();
        assert!(script.contains("submit") && script.contains("--dry-run"));
    }
}
