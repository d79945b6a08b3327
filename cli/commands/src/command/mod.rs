//! The implementations of the client commands, and the dispatch from parsed arguments to them.

mod cluster;
mod config;
mod credentials;
mod data;
mod deploy;
mod diff;
mod download;
mod drain;
mod events;
mod exec;
mod exec_pipes;
mod experiments;
mod file_servers;
mod files;
mod follow_file;
mod history;
mod images;
mod import;
mod inspect;
mod items;
mod job_control;
mod job_warnings;
mod local;
mod local_time;
mod logs;
mod machines;
mod metrics;
mod nodes;
mod notebook;
mod notebook_idle;
mod output_warnings;
mod owned_jobs;
mod pool_lease;
mod pool_networks;
mod pools;
mod portal;
mod printer;
mod progress;
mod provisioning;
mod queues_and_workspaces;
mod quotas;
mod raise_level;
mod readiness;
mod references;
mod rehearse;
mod remove;
mod retry;
mod run;
mod scale;
mod scheduling;
mod secrets;
mod services;
mod setup;
mod slurm;
mod spending;
mod ssh;
mod sso;
mod stacks;
mod step;
mod stop_pools;
mod submit;
mod tensorboard;
mod top;
mod unknown_vms;
mod upload;
mod users;
mod volumes;
mod wait;

pub use local::remove_context_files;

use crate::args::{Cli, ClusterCommand, Command, GlobalArgs, PortalCommand, RunArgs, SubmitArgs};
use crate::failure::Failure;
use crate::session::Session;
use futures_util::future::LocalBoxFuture;
use yard_portal::local::DevProviders;

/// The data and functions that the client commands need from the program that links them.
#[derive(Clone, Copy, Debug)]
pub struct ProgramHooks {
    /// The names that `yard config set` accepts.
    pub setting_names: &'static [&'static str],
    /// Checks that an agent can use the credentials (first argument) for the registry host (second
    /// argument).
    pub check_registry_login: fn(&[u8], &str) -> Result<(), String>,
    /// The providers that `yard ui` can start; `None` unless the flags select a `yard dev` cluster.
    pub dev_providers: fn(&GlobalArgs) -> Option<DevProviders>,
}

/// Runs a client command, and returns its exit code.
///
/// # Errors
/// If the command fails, or is one that only the package `yard` implements.
pub fn run(cli: Cli, hooks: ProgramHooks) -> LocalBoxFuture<'static, Result<u8, Failure>> {
    Box::pin(async move {
        let global = cli.global;
        // These commands need no `Session` (a connection to a cluster), or open their own.
        match &cli.command {
            Command::Login(login) => return local::login(login).await,
            Command::Deploy(args) => return deploy::deploy(&global, args),
            Command::Doctor(args) => return local::doctor(&global, args).await,
            Command::Init(init) => return local::init(&init.file),
            Command::Import(command) => return import::import(&global, command),
            Command::Slurm(command) => return slurm::slurm(command),
            Command::Step(args) => return step::step(&global, args).await,
            Command::Dev(_)
            | Command::Coordinator(_)
            | Command::Agent(_)
            | Command::Provider(_)
            | Command::Cluster(ClusterCommand::Snapshot(_))
            | Command::Schema { .. }
            | Command::Report(_) => return Err(needs_full_program_failure()),
            Command::Exec(args) if exec_pipes::needs_child_process(args) => {
                return exec_pipes::run_in_child_process();
            }
            Command::Items { file } => return items::items(file),
            Command::Explain { code } => return local::explain(code),
            Command::Completion(completion) => return local::completion(completion.shell),
            Command::Config(crate::args::ConfigCommand::Contexts) => {
                return local::list_contexts(&global);
            }
            Command::Config(crate::args::ConfigCommand::Use { context }) => {
                return local::use_context(context);
            }
            Command::Config(crate::args::ConfigCommand::Rm { name }) => {
                return local::remove_context(name).await;
            }
            Command::Run(RunArgs { source: job_args, .. })
            | Command::Submit(SubmitArgs { source: job_args, .. })
                if job_args.dry_run =>
            {
                return submit::dry_run(&global, job_args).await;
            }
            Command::Run(RunArgs { source: job_args, pty: true, .. }) => {
                return exec::run_on_terminal(&global, job_args).await;
            }
            // Prepare the job before connecting, so that errors in the job file are reported even
            // without a cluster.
            Command::Run(args) => {
                let prepared = submit::prepare(&global, &args.source).await?;
                let session = Session::open(&global).await?;
                let result = run::run(&session, args, &prepared).await;
                session.cache_coordinators();
                return result;
            }
            Command::Submit(args) => {
                let prepared = submit::prepare(&global, &args.source).await?;
                let session = Session::open(&global).await?;
                let result = submit::submit(&session, args, &prepared).await;
                session.cache_coordinators();
                return result;
            }
            _ => {}
        }
        let session = Session::open(&global).await?;
        let result = run_on_cluster(&session, &global, &cli.command, hooks).await;
        session.cache_coordinators();
        result
    })
}

/// Runs a command that needs a session with a cluster.
#[expect(clippy::too_many_lines, reason = "wiring: one arm per command")]
async fn run_on_cluster(
    session: &Session,
    global: &GlobalArgs,
    command: &Command,
    hooks: ProgramHooks,
) -> Result<u8, Failure> {
    match command {
        Command::Ls(args) => inspect::ls(session, args).await,
        Command::Show(args) => inspect::show(session, args).await,
        Command::Why(args) => inspect::why(session, args).await,
        Command::Results(args) => inspect::results(session, args).await,
        Command::Metrics(args) => metrics::metrics(session, args, global.output).await,
        Command::Diff(args) => diff::diff(session, args).await,
        Command::Tensorboard(args) => tensorboard::tensorboard(session, args).await,
        Command::Ui(args) => portal::ui(session, args, (hooks.dev_providers)(global)).await,
        Command::Portal(args) => match &args.command {
            Some(PortalCommand::Link) => portal::link(session).await,
            Some(PortalCommand::Token { life: lifetime }) => {
                portal::token(session, global, *lifetime).await
            }
            _ => Err(needs_full_program_failure()),
        },
        Command::Experiment(command) => experiments::experiment(session, command).await,
        Command::Usage(args) => history::usage(session, args).await,
        Command::Cost(args) => spending::cost(session, args).await,
        Command::Budget(command) => spending::budget(session, command).await,
        Command::Audit(args) => history::audit(session, args).await,
        Command::Rm(args) => remove::rm(session, args).await,
        Command::Logs(args) => logs::logs(session, args).await,
        Command::Files(command) => files::files(session, command).await,
        Command::Data(command) => data::data(session, command).await,
        Command::Stacks(args) => stacks::stacks(session, args).await,
        Command::Top(args) => top::top(session, args).await,
        Command::Exec(args) => exec::exec(session, args).await,
        Command::Forward(args) => exec::forward(session, args).await,
        Command::Notebook(args) => notebook::notebook(session, global, args).await,
        Command::Ssh(args) => ssh::ssh(session, global, args).await,
        Command::Events(args) => events::events(session, args).await,
        Command::Checkpoint(args) => job_control::checkpoint(session, args).await,
        Command::Rehearse(args) => rehearse::run(session, args).await,
        Command::Cancel(args) => job_control::cancel(session, args).await,
        Command::Hold(args) => job_control::hold(session, args).await,
        Command::Release(args) => job_control::release(session, args).await,
        Command::Suspend(args) => job_control::suspend(session, args).await,
        Command::Resume(args) => job_control::resume(session, args).await,
        Command::Requeue(args) => job_control::requeue(session, args).await,
        Command::Set(args) => job_control::set(session, args).await,
        Command::Wait(args) => wait::wait(session, args).await,
        Command::Retry(args) => retry::retry(session, args).await,
        Command::Node(command) => nodes::node(session, command).await,
        Command::Pool(command) => pools::run_pool_command(session, command).await,
        Command::Machine(command) => machines::machine(session, command).await,
        Command::Share(command) => scheduling::fair_share(session, command).await,
        Command::Reserve(args) => scheduling::reserve(session, args).await,
        Command::Reservation(command) => scheduling::reservation(session, command).await,
        Command::Scheduler(command) => scheduling::scheduler(session, command).await,
        Command::Plan(args) => submit::plan(session, global, args).await,
        Command::Queue(command) => queues_and_workspaces::queue(session, command).await,
        Command::Config(command) => config::config(session, command, hooks.setting_names).await,
        Command::Workspace(command) => queues_and_workspaces::workspace(session, command).await,
        // `yard mount` manages volumes.
        Command::Mount(command) => volumes::run(session, command).await,
        Command::Fileserver(command) => file_servers::file_server(session, command).await,
        Command::Image(command) => images::run_image_command(session, command, hooks).await,
        Command::Secret(command) => secrets::secret(session, command).await,
        Command::User(command) => users::user(session, command).await,
        Command::Service(command) => services::service(session, command).await,
        Command::Cluster(command) => cluster::cluster(session, command).await,
        // `run` has already handled these.
        Command::Run(_)
        | Command::Submit(_)
        | Command::Login(_)
        | Command::Deploy(_)
        | Command::Dev(_)
        | Command::Coordinator(_)
        | Command::Agent(_)
        | Command::Provider(_)
        | Command::Doctor(_)
        | Command::Init(_)
        | Command::Slurm(_)
        | Command::Step(_)
        | Command::Import(_)
        | Command::Schema { .. }
        | Command::Report(_)
        | Command::Items { .. }
        | Command::Explain { .. }
        | Command::Completion(_) => Ok(0),
    }
}

/// Returns the error for a command that this crate does not implement: it needs a daemon's code,
/// which only the package `yard` links.
fn needs_full_program_failure() -> Failure {
    Failure::usage("this program has only the client commands", "run this command on Linux")
}
