//! `yard deploy`: connects `yard-deploy` to the command line and the terminal.

use super::provisioning::apply_provisioning_flags;
use crate::args::{Cli, Command, DeployArgs, GlobalArgs, PoolCommand};
use crate::download_progress::show_progress_line;
use crate::failure::{Failure, exit};
use crate::input::{confirm_by_typing, read_passphrase};
use crate::output::{print_message, print_to_stdout};
use std::io::IsTerminal;
use yard_deploy::file::{ClusterFile, Pool};
use yard_deploy::{Console, Mode, Options, Problem, Report, RestoreOptions, Severity};

/// Installs, upgrades or removes the cluster that a cluster file describes.
pub(crate) fn deploy(global: &GlobalArgs, args: &DeployArgs) -> Result<u8, Failure> {
    let console = Console {
        print: print_message,
        show_progress: show_progress_line,
        is_interactive: std::io::stdin().is_terminal(),
        read_password: |description| read_passphrase(/* file */ None, description).ok(),
        confirm: |question, word| {
            let skip_confirmation = false;
            confirm_by_typing(question, word, skip_confirmation).is_ok()
        },
    };
    let mode = match (args.rollback, args.destroy) {
        (true, _) => Mode::Rollback,
        (false, true) => Mode::Destroy,
        (false, false) => Mode::Apply,
    };
    let mut cluster = read_cluster_file(args, mode, &console)?;
    cluster.create_accounts |= args.create_accounts;
    cluster.backup.replaces_key = args.replace_backup_key;
    if !args.program.is_empty() {
        let paths: Result<_, _> = args.program.iter().map(std::path::absolute).collect();
        cluster.programs = paths.map_err(|error| Failure::local(&error, ""))?;
    }
    let options = Options {
        mode,
        own_program: std::env::current_exe().map_err(|error| Failure::local(&error, ""))?,
        is_dry_run: args.dry_run,
        saves_backup: !args.no_backup,
        tests_canary: !args.no_canary_test,
        restore: restore_options(args)?,
        is_confirmed: args.yes,
        is_forced: args.force,
        parallel_max: args.parallel.into(),
    };
    let report = yard_deploy::run(&cluster, &options, &console)
        .map_err(|error| Failure::new(exit::FAILED, error.message, error.fix))?;
    if let Some(Report { hosts, last_line }) = report {
        print_to_stdout(&hosts.render(global.output.unwrap_or_default()))?;
        last_line.iter().for_each(|line| print_message(line));
    }
    Ok(0)
}

fn restore_options(args: &DeployArgs) -> Result<Option<RestoreOptions>, Failure> {
    let Some(backup) = args.restore.clone() else { return Ok(None) };
    let passphrase_file = args.passphrase_file.as_deref();
    let passphrase =
        passphrase_file.map(|file| read_passphrase(Some(file), "the passphrase of the backup"));
    let identity_file = args.identity_file.clone();
    Ok(Some(RestoreOptions { backup, identity_file, passphrase: passphrase.transpose()? }))
}

fn read_cluster_file(
    args: &DeployArgs,
    mode: Mode,
    console: &Console,
) -> Result<ClusterFile, Failure> {
    let (cluster, mut problems) = match yard_deploy::file::read(&args.file, mode) {
        Ok(parsed) => (Some(parsed.cluster), parsed.warnings),
        Err(problems) => (None, problems),
    };
    problems.extend(cluster.iter().flat_map(|cluster| &cluster.pools).filter_map(check_pool));
    console.report(&problems);
    let is_valid = problems.iter().all(|problem| problem.severity == Severity::Warning);
    cluster.filter(|_| is_valid).ok_or_else(|| {
        Failure::usage(format!("cannot use the cluster file {}", args.file.display()), "")
    })
}

/// Checks a pool's settings as `yard pool create` does.
fn check_pool(pool: &Pool) -> Option<Problem> {
    let subject = format!("pools.{}", pool.name);
    let flags = pool.flags.iter().map(String::as_str);
    let arguments = ["yard", "pool", "create", &pool.name].into_iter().chain(flags);
    let version = "";
    let long_version = "";
    match Cli::parse_arguments(version, long_version, arguments.map(Into::into)) {
        Ok(Cli { command: Command::Pool(PoolCommand::Create(args)), .. }) => {
            let failure = apply_provisioning_flags(&pool.name, None, &args.provisioning).err()?;
            Some(Problem::error(&subject, &failure.message, &failure.fix))
        }
        Ok(_) => None,
        Err(error) => {
            let fix = "the keys of a pool are the flags of `yard pool create --help`";
            Some(Problem::error(&subject, describe_flag_error(&error.to_string()), fix))
        }
    }
}

/// Rewords a clap error for the cluster file: omits the usage text, and calls a flag a key.
fn describe_flag_error(text: &str) -> String {
    let paragraphs = text.trim_start_matches("error: ").split("\n\n").map(str::trim);
    let is_usage =
        |paragraph: &&str| paragraph.starts_with("Usage:") || paragraph.starts_with("For more");
    let message: Vec<&str> = paragraphs.take_while(|paragraph| !is_usage(paragraph)).collect();
    message.join("; ").replace("argument '--", "key '")
}
