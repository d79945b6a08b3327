//! Runs the commands that need a daemon's code, and passes the others to `yard-cli`.

use crate::{backup, daemon, dev, install, report};
use yard_cli::ProgramHooks;
use yard_cli::args::{
    AgentCommand, Cli, ClusterCommand, Command, CoordinatorCommand, PoolCommand, PortalArgs,
    PortalCommand, ProviderCommand,
};
use yard_cli::failure::Failure;
use yard_cli::output::print_to_stdout;
use yard_coordinator::BuildInfo;

/// Runs a command, and returns its exit code. `setting_names` are the cluster settings that `yard
/// config set` accepts.
pub(crate) async fn run(
    cli: Cli,
    build: BuildInfo,
    setting_names: &'static [&'static str],
) -> Result<u8, Failure> {
    if let Command::Pool(PoolCommand::Create(args) | PoolCommand::Set(args)) = &cli.command
        && let Some(provider) = &args.provisioning.provider
    {
        dev::start_provider_for_pool(&cli.global, provider).await?;
    }
    match &cli.command {
        Command::Dev(args) => dev::run_command(args, &cli.global, build).await,
        Command::Coordinator(command) => run_coordinator_command(command, &cli.global, build).await,
        Command::Agent(command) => run_agent_command(command, build).await,
        Command::Provider(args) => match &args.command {
            None => daemon::provider::run(args, build).await,
            Some(ProviderCommand::Test(args)) => daemon::provider::run_conformance_test(args).await,
            Some(ProviderCommand::Install(args)) => install::install_provider(args),
            Some(ProviderCommand::Uninstall(args)) => install::uninstall_provider(args),
        },
        Command::Portal(args @ PortalArgs { command: None, .. }) => {
            daemon::portal::run(args, build).await
        }
        Command::Portal(PortalArgs { command: Some(PortalCommand::Install(args)), .. }) => {
            install::install_portal(args)
        }
        Command::Portal(PortalArgs { command: Some(PortalCommand::Uninstall(args)), .. }) => {
            install::uninstall_portal(args)
        }
        Command::Cluster(ClusterCommand::Snapshot(command)) => {
            backup::run(&cli.global, command).await
        }
        Command::Report(args) => report::report(args),
        Command::Schema { json_schema: true } => {
            let schema: serde_json::Value =
                yard_common::spec::json_schema().parse().expect("the schema is JSON");
            print_to_stdout(&format!("{schema:#}\n")).map(|()| 0)
        }
        Command::Schema { json_schema: false } => {
            print_to_stdout(&yard_common::spec::schema()).map(|()| 0)
        }
        _ => {
            let check_registry_login = yard_agent_images::check_credentials;
            let dev_providers = dev::providers_for_portal;
            let hooks = ProgramHooks { setting_names, check_registry_login, dev_providers };
            yard_cli::run(cli, hooks).await
        }
    }
}

/// Runs a subcommand of `yard coordinator`.
async fn run_coordinator_command(
    command: &CoordinatorCommand,
    global: &yard_cli::args::GlobalArgs,
    build: BuildInfo,
) -> Result<u8, Failure> {
    match command {
        CoordinatorCommand::Init(args) => daemon::coordinator::init(args).await,
        CoordinatorCommand::Run(args) => daemon::coordinator::run(args, build).await,
        CoordinatorCommand::Join(args) => daemon::coordinator::join(args, build).await,
        CoordinatorCommand::Login(args) => daemon::login::login(args).await,
        CoordinatorCommand::Address(args) => {
            daemon::address::show_or_set_addresses(args, build).await
        }
        CoordinatorCommand::Restore(args) => daemon::restore::restore(args, build).await,
        CoordinatorCommand::Extract(args) => {
            daemon::extract::run(args, global.output.unwrap_or_default()).await
        }
        CoordinatorCommand::Reset(args) => daemon::coordinator::reset(args),
        CoordinatorCommand::Install(args) => {
            install::install_coordinator(&args.install, args.user.as_deref())
        }
        CoordinatorCommand::Uninstall(args) => install::uninstall_coordinator(args),
    }
}

/// Runs a subcommand of `yard agent`.
async fn run_agent_command(command: &AgentCommand, build: BuildInfo) -> Result<u8, Failure> {
    match command {
        AgentCommand::Join(args) => daemon::agent::join(args).await,
        AgentCommand::Run(args) => daemon::agent::run(args, build).await,
        AgentCommand::Install(args) => install::install_agent(args),
        AgentCommand::Uninstall(args) => install::uninstall_agent(&args.uninstall, args.force),
    }
}
