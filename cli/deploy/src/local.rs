//! Runs `yard` on the user's machine.

use crate::file::Role;
use crate::version::Version;
use crate::{Deployment, Problem, process};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Variables that `yard` must not inherit: they would select another cluster, or change how it
/// reports errors.
const IGNORED_VARIABLES: [&str; 6] = [
    "YARD_ADDR",
    "YARD_CONTEXT",
    "YARD_CREDENTIAL",
    "YARD_CREDENTIAL_FILE",
    "YARD_ERROR_FORMAT",
    "YARD_MESSAGE_FILE",
];

/// A command for a program, without the user's settings for `yard`.
pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for variable in IGNORED_VARIABLES {
        command.env_remove(variable);
    }
    command
}

/// Runs a program with `input` as its stdin. Returns its stdout, or its stderr if it fails.
pub(crate) fn run(program: &Path, arguments: &[&str], input: &str) -> Result<String, String> {
    let output = process::run(command(program).args(arguments), input.as_bytes(), TIMEOUT);
    match output.map_err(|error| format!("cannot run {}: {error}", program.display()))? {
        output if output.is_success() => Ok(output.stdout),
        output => Err(output.stderr.trim().trim_start_matches("error: ").into()),
    }
}

/// The version of a program; `None` if it does not run on this machine.
pub(crate) fn version(program: &Path) -> Option<Version> {
    Version::parse(&run(program, &["--version"], "").ok()?)
}

/// Validates a daemon's configuration with a dry run of its installer. The check is skipped if the
/// cluster file names the `yard` programs to install, since they may differ from the program that
/// runs `yard deploy`. The installer on each host then validates the configuration, before it
/// restarts the daemon.
pub(crate) fn check_config(deployment: &Deployment<'_>, role: Role, text: &str) -> Option<Problem> {
    if !deployment.file.programs.is_empty() {
        return None;
    }
    let name = role.name();
    let root = deployment.scratch_dir.join("root");
    let path = root.join(format!("etc/yard/{name}.toml"));
    std::fs::create_dir_all(path.parent()?).and_then(|()| std::fs::write(&path, text)).ok()?;
    let arguments = [name, "install", "--dry-run", "--root", root.to_str()?];
    let error = run(&deployment.options.own_program, &arguments, "").err()?;
    // Remove the path, line and column from the error: the user never sees the generated file.
    let position = format!("{}:", path.display());
    let message = match error.split_once(&position) {
        Some((_, rest)) => {
            rest.trim_start_matches(|character: char| "0123456789: ".contains(character))
        }
        None => &error,
    };
    let no_fix = "";
    Some(Problem::error(&format!("{name}.config"), message, no_fix))
}
