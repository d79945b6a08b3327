//! `yard provider`: the service that creates and deletes the VMs of managed pools.

use super::{absolute, agent, log, settings};
use std::path::{Path, PathBuf};
use yard_agent::service::Options;
use yard_cli::args::{ProviderArgs, ProviderTestArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::output::say;
use yard_coordinator::Build;
use yard_provider::config::{Config, Context};
use yard_provider::conformance;
use yard_provider::error::ProviderError;
use yard_runtime::shutdown::Signals;
use yard_sdk::error::chain;

/// The configuration file, unless the command line names another.
pub(crate) const SETTINGS: &str = "/etc/yard/provider.toml";

/// Runs the service until it is stopped or refused.
pub(crate) async fn run(args: &ProviderArgs, build: Build) -> Result<u8, Failure> {
    log(args.log_json)?;
    let file = settings(args.config.as_deref(), SETTINGS).ok_or_else(|| {
        let hint = "pass --config FILE, or create it: yard provider install --driver NAME";
        Failure::usage(format!("the configuration file {SETTINGS} does not exist"), hint)
    })?;
    let mut config = read(&file)?;
    if !args.server.is_empty() {
        config.coordinators.clone_from(&args.server);
    }
    if let Some(file) = &args.token_file {
        config.token_file = Some(absolute(file)?);
    }
    let context = context(&config.directory)?;
    match yard_provider::run(config, &context, build.version).await {
        Ok(()) => Ok(0),
        Err(error) => Err(Failure::new(error.exit_code(), error.to_string(), "")),
    }
}

/// Checks a configuration against the provider contract.
pub(crate) async fn test(args: &ProviderTestArgs) -> Result<u8, Failure> {
    let config = read(&args.config)?;
    if let Some(pool) = &args.pool {
        conformance::check_pool(&config, pool).map_err(|problem| Failure::usage(problem, ""))?;
    }
    let options = conformance::Options {
        pool: args.pool.clone(),
        shape: args.shape.clone(),
        zone: args.zone.clone(),
        image: args.vm_image.clone(),
        spot: args.spot,
        checks_boot: !args.no_boot_check,
        timeout: std::time::Duration::from_millis(args.timeout.ms()),
    };
    let failed = |message: &str| Failure::new(1, message, "");
    yard_runtime::files::private_folder(&config.directory).map_err(|it| failed(&chain(&it)))?;
    let test = conformance::Test::new(&config, &context(&config.directory)?, options, say);
    let test = test.map_err(|error| failed(&error.message))?;
    test.prepare().await.map_err(|error| failed(&error.message))?;
    let mut signals = Signals::install().map_err(|error| failed(&chain(&error)))?;
    let result = interruptible(&mut signals, test.run()).await;
    if let Err(error) = &result {
        say(&format!("error: {}\ncleaning up", error.message));
    }
    if let Err(error) = interruptible(&mut signals, test.finish(result.is_err())).await {
        let fix = format!("the VM {} may still exist; delete it by hand", test.name());
        return Err(Failure::new(1, &*error.message, fix));
    }
    result.map(|()| 0).map_err(|_| failed("the test failed; no VM is left"))
}

async fn interruptible(
    signals: &mut Signals,
    steps: impl Future<Output = Result<(), ProviderError>>,
) -> Result<(), ProviderError> {
    tokio::select! {
        result = steps => result,
        _ = signals.next() => Err(yard_provider::error::invalid("interrupted")),
    }
}

/// Reads a configuration file.
pub(crate) fn read(file: &Path) -> Result<Config, Failure> {
    let config =
        Config::read(file).map_err(|error| Failure::new(exit::USAGE, chain(&error), ""))?;
    // The provider does not depend on the agent, so only this program can check the agent's keys.
    if let Err(error) = Options::parse(&config.first_boot.agent_toml, "agent_toml") {
        let message = format!(
            "{}: no VM could join, because its agent would refuse first_boot.agent_toml\n{}",
            file.display(),
            chain(&error)
        );
        return Err(Failure::new(exit::USAGE, message, ""));
    }
    Ok(config)
}

/// What the drivers of the service with this data directory get from the program.
pub(crate) fn context(directory: &Path) -> Result<Context, Failure> {
    Ok(Context { directory: directory.into(), program: agent::program()?, kill_jobs, remove_agent })
}

/// Kills the shims and ranks of the stopped agent with this configuration file.
pub(crate) fn kill_jobs(config: &Path) -> Result<(), String> {
    let options = agent_options(config)?;
    if !options.directory.exists() {
        return Ok(());
    }
    let killed = yard_agent::kill_all(&options.directory, &options.all_cgroups(None));
    killed.map(drop).map_err(|error| chain(&error))
}

/// Removes the cgroups and the data directory of that agent.
pub(crate) fn remove_agent(config: &Path) -> Result<(), String> {
    let options = agent_options(config)?;
    options.all_cgroups(None).remove();
    yard_agent_base::tree::remove_data_directory(&options.directory).map_err(|error| chain(&error))
}

fn agent_options(config: &Path) -> Result<Options, String> {
    Options::read(config, PathBuf::new()).map_err(|error| chain(&error))
}
