//! `yard coordinator`: creates or joins a cluster, and runs or resets a coordinator.

use super::{absolute_path, find_config_file, init_logging};
use crate::install::account::{self, Account};
use crate::{install, purge};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use yard_agent_base::own_files;
use yard_cli::args::{
    CoordinatorInitArgs, CoordinatorJoinArgs, CoordinatorPathArgs, CoordinatorResetArgs,
    CoordinatorRunArgs, NewCoordinatorArgs,
};
use yard_cli::failure::{Failure, exit};
use yard_cli::input::{confirm, read_stdin_text};
use yard_cli::output::print_message;
use yard_common::ErrorCode;
use yard_coordinator::env::SystemEnv;
use yard_coordinator::{
    BuildInfo, EXIT_BAD_DATA_DIR, EXIT_FATAL, EXIT_VERSION_TOO_OLD, InitOptions, JoinError,
    JoinOptions, JoinOutcome, KEYS_DIR_LAYOUT, Options, ServeError, Service,
};
use yard_runtime::identity::{Token, TokenKind};
use yard_runtime::ownership;
use yard_runtime::sd_notify::ServiceManager;
use yard_runtime::shutdown::{Signal, SignalReceiver};
use yard_sdk::context::{Contexts, Environment, check_name};
use yard_sdk::error::format_error_chain;

/// The default path of the configuration file.
pub(crate) const DEFAULT_CONFIG_PATH: &str = "/etc/yard/coordinator.toml";
/// The name of the coordinator's systemd unit.
pub(super) const UNIT_NAME: &str = "yard-coordinator";
/// How often the coordinator returns unused memory to the kernel.
const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// Loads the coordinator's configuration, and applies the flag that overrides its data directory.
pub(crate) fn load_options(args: &CoordinatorPathArgs) -> Result<Options, Failure> {
    let options = match find_config_file(args.config.as_deref(), DEFAULT_CONFIG_PATH) {
        Some(file) => Options::read(&file)
            .map_err(|error| Failure::new(exit::USAGE, format_error_chain(&error), ""))?,
        None => Options::new(PathBuf::from(Options::DEFAULT_DATA_DIR), Options::DEFAULT_LISTEN),
    };
    let data_dir_override = &args.folder;
    match data_dir_override {
        Some(data_dir) => Ok(options.with_data_dir(absolute_path(data_dir)?)),
        None => Ok(options),
    }
}

/// The configuration of a new coordinator, and the address that it advertises.
pub(super) fn options_and_address(args: &NewCoordinatorArgs) -> Result<(Options, String), Failure> {
    let options = load_options(&args.paths)?;
    let address = match &args.address {
        Some(address) => address.clone(),
        None => format!("{}:{}", super::agent::host_name()?, options.listen.port()),
    };
    Ok((options, address))
}

/// Loads the configuration file at `config_path`, or returns the defaults if it does not exist.
pub(crate) fn load_options_or_defaults(config_path: &Path) -> Result<Options, Failure> {
    if config_path.exists() {
        load_options(&CoordinatorPathArgs { config: Some(config_path.into()), folder: None })
    } else {
        Ok(Options::new(PathBuf::from(Options::DEFAULT_DATA_DIR), Options::DEFAULT_LISTEN))
    }
}

/// Creates a cluster, and a context for its first administrator.
pub(crate) async fn init(args: &CoordinatorInitArgs) -> Result<u8, Failure> {
    check_name(&args.name)?;
    let options = load_options(&args.paths)?;
    let config_dir = Environment::from_process().config_directory()?;
    let mut contexts = Contexts::load(&config_dir)?;
    if contexts.contexts.contains_key(&args.name) {
        let message = format!("context {:?} already exists", args.name);
        let fix = "give the cluster another name: --name NAME";
        return Err(Failure::new(exit::FAILED, message, fix));
    }
    let owner = owner_for_new_files(&options)?;
    let unix_login = &args.unix;
    create_cluster(
        &options.data_dir,
        &args.address,
        &args.admin,
        unix_login.clone(),
        &mut |cluster| save_admin_context(&mut contexts, &config_dir, &args.name, cluster),
    )
    .await?;
    chown_directory(&options.data_dir, owner)?;
    chown_keys(&options.keys_dir, owner)?;
    print_message(&format!("created the cluster in {}", options.data_dir.display()));
    print_message(&format!(
        "you are its administrator {}; the context is {}",
        args.admin, args.name
    ));
    if unix_login.is_none() {
        let user = &args.admin;
        print_message(&format!(
            "note: {user} has no Unix account; set one with `yard user set {user} --unix \
             LOGIN`"
        ));
    }
    let start_command = super::command_to_start(UNIT_NAME, "yard coordinator run");
    print_message(&format!("next: {start_command}; then `yard node invite` for each machine"));
    Ok(0)
}

/// Creates a cluster in `data_dir`. Then calls `on_created` with the new cluster's address and its
/// administrator's identity.
pub(crate) async fn create_cluster(
    data_dir: &Path,
    address: &str,
    admin: &str,
    unix_login: Option<String>,
    on_created: &mut dyn FnMut(&yard_coordinator::NewCluster) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let options = InitOptions {
        data_dir: data_dir.to_path_buf(),
        address: address.to_string(),
        admin_name: admin.to_string(),
        admin_unix_login: unix_login,
        build: BuildInfo::CURRENT,
    };
    create_parent_directory(data_dir)?;
    let result = yard_coordinator::init(options, Arc::new(SystemEnv)).await;
    on_created(&result.map_err(|error| Failure::local(&error, ""))?)
}

/// Runs `yard coordinator join`, which adds this machine to a cluster as a coordinator.
pub(crate) async fn join(args: &CoordinatorJoinArgs, build: BuildInfo) -> Result<u8, Failure> {
    let (options, address) = options_and_address(&args.new_coordinator)?;
    let token = match args.token.as_str() {
        "-" => read_stdin_text()?.trim().to_string(),
        token => token.to_string(),
    };
    let retry_timeout = Duration::from_millis(args.patience.ms());
    let coordinator_addresses = args.members.clone();
    let owner = owner_for_new_files(&options)?;
    let outcome = join_cluster(
        &options.data_dir,
        &token,
        coordinator_addresses,
        &address,
        retry_timeout,
        build,
    )
    .await?;
    chown_directory(&options.data_dir, owner)?;
    chown_keys(&options.keys_dir, owner)?;
    let coordinator_id = outcome.member;
    let cluster = outcome.cluster;
    print_message(&format!(
        "this machine is coordinator {coordinator_id} of cluster {cluster}, at {address}"
    ));
    let start_command = super::command_to_start(UNIT_NAME, "yard coordinator run");
    print_message(&format!(
        "next: {start_command}; it becomes a voter once it has caught up, if the number of \
         voters is then odd"
    ));
    Ok(0)
}

/// Joins the cluster, and creates the new coordinator's data directory.
pub(crate) async fn join_cluster(
    data_dir: &Path,
    token: &str,
    coordinator_addresses: Vec<String>,
    address: &str,
    retry_timeout: Duration,
    build: BuildInfo,
) -> Result<JoinOutcome, Failure> {
    let new_token_fix = "ask an administrator for a new token: yard cluster token";
    let token = Token::parse_for(TokenKind::Member, token);
    let token = token.map_err(|error| Failure::usage(format_error_chain(&error), new_token_fix))?;
    create_parent_directory(data_dir)?;
    let address = address.to_string();
    let data_dir = data_dir.to_path_buf();
    let options = JoinOptions {
        data_dir,
        token,
        coordinator_addresses,
        address,
        timeout: retry_timeout,
        build,
    };
    let result = yard_coordinator::join(options).await;
    result.map_err(|error| {
        let (exit_code, fix) = match &error {
            JoinError::Refused(refusal)
                if refusal.reason == ErrorCode::VersionTooOld.to_string() =>
            {
                (exit::FAILED, "the token is still valid")
            }
            JoinError::Refused(refusal)
                if refusal.metadata.get("field").is_some_and(|field| field == "address") =>
            {
                // The refusal's own message gives the first step of the fix.
                (exit::DENIED, "then join again; the token is still valid")
            }
            JoinError::Refused(_) => (exit::DENIED, new_token_fix),
            JoinError::WrongCluster(_) => (
                exit::DENIED,
                "check the address: a token is valid only for the cluster that issued it",
            ),
            JoinError::TimedOut { .. } => (
                exit::UNREACHABLE,
                "give the addresses of running coordinators, or wait longer with \
                     `--patience`",
            ),
            _ => (exit::FAILED, ""),
        };
        Failure::new(exit_code, format_error_chain(&error), fix)
    })
}

/// Deletes the coordinator's data directory and sealing keys, after confirmation.
pub(crate) fn reset(args: &CoordinatorResetArgs) -> Result<u8, Failure> {
    let options = load_options(&args.paths)?;
    let data_dir = &options.data_dir;
    let to_failure = |error: yard_coordinator::ResetError| Failure::local(&error, "");
    let summary = yard_coordinator::inspect_data_dir(data_dir).map_err(to_failure)?;
    let description = match (summary.member, summary.cluster) {
        (Some(coordinator_id), Some(cluster)) => {
            format!("coordinator {coordinator_id} of cluster {cluster}")
        }
        _ => "a coordinator whose certificate cannot be read".into(),
    };
    print_message(&format!(
        "{} is the data directory of {description}. A reset deletes:",
        data_dir.display()
    ));
    print_message(
        "  its certificate: it can rejoin only with `yard coordinator join`, under a new id",
    );
    print_message(
        "  its copy of the Raft log: if no other voter has one, all jobs are lost permanently",
    );
    print_message("  its copy of the cluster's CA keys");
    print_message(&format!(
        "  its copy of the secret encryption keys, in {}",
        options.keys_dir.display()
    ));
    if summary.has_job_data {
        print_message(
            "  its uploaded code and its copies of outputs and logs: these may be the last copies, \
             unless `yard cluster remove` has moved them",
        );
    }
    print_message("if you plan to restore a backup here, copy the secret encryption keys first");
    if let Some(coordinator_id) = summary.member {
        print_message(&format!(
            "unless you are deleting the cluster, remove this coordinator first, while it is \
             running: yard cluster remove {coordinator_id}"
        ));
    }
    let targets = install::coordinator_targets(&options);
    purge::print(&purge::describe(&targets)?);
    confirm("Delete this data?", args.yes)?;
    yard_coordinator::reset(data_dir, &options.keys_dir).map_err(to_failure)?;
    if args.paths.folder.is_none() && args.paths.config.is_none() {
        install::forget_coordinator_start();
    }
    purge::print(&purge::describe_kept(&targets)?);
    let contents = if data_dir.exists() { "the coordinator's files in " } else { "" };
    print_message(&format!("{contents}{} removed", data_dir.display()));
    Ok(0)
}

/// The account that must own the files that this process creates: the configured `user` if this
/// process runs as root, and otherwise `None`.
pub(super) fn owner_for_new_files(options: &Options) -> Result<Option<Account>, Failure> {
    let Some(name) = options.user.as_deref() else { return Ok(None) };
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let owner = account::find(name)?;
    let missing_account_failure = || {
        let message = format!("there is no account {name} on this machine");
        Failure::new(exit::FAILED, message, "create it with `yard coordinator install`")
    };
    owner.ok_or_else(missing_account_failure).map(Some)
}

/// Changes the owner of a directory and its contents to `owner`, if there is one. Does nothing if
/// `owner` already owns the directory.
pub(super) fn chown_directory(directory: &Path, owner: Option<Account>) -> Result<(), Failure> {
    let Some(account) = owner else { return Ok(()) };
    let fix = format!("run: chown -R {}:{} {}", account.uid, account.gid, directory.display());
    account::chown_private_directory(directory, account)
        .map_err(|error| Failure::local(&error, fix))
}

/// Gives `owner` the key directory and the sealing keys in it. Unlike [`chown_directory`], this
/// changes the keys even if `owner` already owns the directory, since root may have restored them
/// into it. A missing directory is created, because the service's sandbox would not allow that.
pub(super) fn chown_keys(keys_dir: &Path, owner: Option<Account>) -> Result<(), Failure> {
    let Some(account) = owner else { return Ok(()) };
    create_parent_directory(keys_dir)?;
    own_files::create_directory(keys_dir, 0o700).map_err(|error| Failure::local(&error, ""))?;
    if keys_dir.metadata().is_ok_and(|metadata| metadata.uid() != account.uid) {
        let result = ownership::check_nothing_foreign(keys_dir, KEYS_DIR_LAYOUT);
        result.map_err(|error| Failure::local(&error, "the setting is `keys`"))?;
        chown_directory(keys_dir, owner)?;
    }
    let fix = format!("run: chown {}:{} {}/*.key", account.uid, account.gid, keys_dir.display());
    ownership::own_entries(keys_dir, KEYS_DIR_LAYOUT)
        .try_for_each(|path| account::chown_file(&path, account))
        .map_err(|error| Failure::local(&error, fix))
}

/// Refuses to run under any account except the configured one, because the service could not read
/// the files that another account writes.
fn check_running_account(user: Option<&str>) -> Result<(), Failure> {
    let Some(name) = user else { return Ok(()) };
    let own_uid = rustix::process::geteuid().as_raw();
    match account::find(name) {
        Ok(configured_account)
            if configured_account.is_none_or(|account| account.uid != own_uid) =>
        {
            let message = format!("the coordinator is configured to run as {name}");
            let fix =
                format!("systemctl start {UNIT_NAME}; or sudo -u {name} yard coordinator run");
            Err(Failure::new(exit::FAILED, message, fix))
        }
        // A failed account lookup must not keep the coordinator from starting.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Creates the parent directory of `directory`.
pub(super) fn create_parent_directory(directory: &Path) -> Result<(), Failure> {
    let fix = "create the parent directory, or run as root";
    match directory.parent() {
        Some(parent) => {
            std::fs::create_dir_all(parent).map_err(|error| Failure::local(&error, fix))
        }
        None => Ok(()),
    }
}

/// Saves a context for a new cluster, with its administrator's identity.
pub(crate) fn save_admin_context(
    contexts: &mut Contexts,
    config_dir: &Path,
    name: &str,
    cluster: &yard_coordinator::NewCluster,
) -> Result<(), Failure> {
    let context_directory = contexts.add(config_dir, name, vec![cluster.address.clone()]);
    cluster.admin_identity.save(&context_directory).map_err(|error| Failure::local(&error, ""))?;
    Ok(contexts.save(config_dir)?)
}

/// Runs the coordinator until a stop signal or a fatal error.
pub(crate) async fn run(args: &CoordinatorRunArgs, build: BuildInfo) -> Result<u8, Failure> {
    yard_allocator::use_mimalloc_with_small_pages();
    init_logging(args.log_json)?;
    let mut options = load_options(&args.paths)?;
    if let Some(listen) = args.listen {
        options.listen = listen;
    }
    options.build = build;
    check_running_account(options.user.as_deref())?;
    let service_manager = ServiceManager::from_environment();
    let mut signals = SignalReceiver::install().map_err(|error| Failure::local(&error, ""))?;
    let service = match Service::start(options, Arc::new(SystemEnv)).await {
        Ok(service) => service,
        Err(error) => return Err(fatal_error_to_failure(&error)),
    };
    let handle = service.handle();
    let service_exit = service.wait();
    tokio::pin!(service_exit);
    // The listener is open, so report readiness now. Waiting for a leader would make the startup
    // depend on other machines.
    service_manager.notify_ready();
    let mut watchdog = service_manager.watchdog_timer();
    let mut memory_release = tokio::time::interval(MEMORY_RELEASE_INTERVAL);
    loop {
        tokio::select! {
            outcome = &mut service_exit => {
                return outcome.map(|()| 0).map_err(|error| fatal_error_to_failure(&error));
            }
            () = watchdog.tick() => service_manager.ping_watchdog(),
            _ = memory_release.tick() => yard_allocator::release_free_memory(),
            signal = signals.next() => match signal {
                Signal::Stop => {
                    service_manager.notify_stopping();
                    handle.shutdown();
                }
                Signal::Reload => {
                    if let Err(error) = handle.reload_certificate() {
                        tracing::warn!(%error, "cannot reload the certificate");
                    }
                }
            },
        }
    }
}

/// Converts a fatal error to a failure, with the exit code that the systemd unit relies on.
fn fatal_error_to_failure(error: &ServeError) -> Failure {
    let exit_code = match error {
        _ if error.is_bad_data_dir() => EXIT_BAD_DATA_DIR,
        _ if error.is_version_too_old() => EXIT_VERSION_TOO_OLD,
        ServeError::Fatal(_) | ServeError::TaskExited(_) => EXIT_FATAL,
        _ => exit::FAILED,
    };
    let fix = match error {
        ServeError::Identity(_) => {
            "create the cluster first: yard coordinator init HOST:PORT; or join one: yard \
             coordinator join"
        }
        ServeError::Listen(..) => {
            "choose another address with --listen, or stop the process that uses this one"
        }
        _ if error.is_superseded() => {
            "run `yard deploy` with this host in the cluster file; or run `yard coordinator \
             reset` here, and join the restored cluster"
        }
        _ if error.is_version_too_old() => {
            "install that version on this machine and restart the coordinator; its data \
             directory is intact, and nothing is lost"
        }
        _ if error.is_bad_data_dir() => {
            "remove this coordinator with `yard cluster remove ID` on another one, run `yard \
             coordinator reset` here, and join under a new id; if it was the only one, \
             restore a backup: `yard coordinator restore FILE`"
        }
        _ => "",
    };
    let mut failure = Failure::new(exit_code, format_error_chain(error), fix);
    failure.code = error.code().map(|code| code.to_string());
    failure
}
