//! Installs a service (a provider or a portal): its account, data directory, token and unit.

use super::layout::Layout;
use super::plan::Step;
use super::unit::{self, UnitPaths};
use super::{Daemon, account};
use crate::purge::SERVICE_LAYOUT;
use std::path::{Path, PathBuf};
use toml::de::DeTable;
use yard_cli::args::{InstallArgs, ServiceInstallArgs};
use yard_cli::failure::Failure;
use yard_cli::output::print_message;
use yard_runtime::files;
use yard_runtime::identity::{Token, TokenKind};
use yard_runtime::tls;
use yard_sdk::error::format_error_chain;
use yard_service::{TOKEN_FILE, has_identity};
use zeroize::Zeroizing;

const TOKEN_BYTES_MAX: usize = 1_024;

/// The properties of the service to install.
pub(super) struct ServiceDescription {
    pub(super) daemon: Daemon,
    /// The path of its configuration file on the target machine.
    pub(super) config_path: PathBuf,
    /// The text for a new configuration file; `None` if the file already exists.
    pub(super) new_config_text: Option<String>,
    /// The coordinator addresses in the configuration.
    pub(super) coordinators: Vec<String>,
    /// Whether the configuration is complete, so that the service can start.
    pub(super) is_config_complete: bool,
    /// The service's data directory.
    pub(super) directory: PathBuf,
    /// Whether the service is a provider whose machines are its own child processes. They must
    /// outlive the service.
    pub(super) machines_are_local_processes: bool,
}

/// The Unix account of a service: `--user`, or else the account in its installed unit, or else the
/// unit's name.
pub(super) fn account_name(args: &ServiceInstallArgs, daemon: Daemon) -> Result<String, Failure> {
    let installed_unit_path = super::prefix_with_root(&args.install.root, &daemon.unit_file());
    let installed_unit = std::fs::read_to_string(installed_unit_path).unwrap_or_default();
    let installed_user = installed_unit.lines().find_map(|line| line.strip_prefix("User="));
    let user = args.user.as_deref().or(installed_user).unwrap_or(daemon.unit_name()).to_string();
    account::check_name(&user)?;
    Ok(user)
}

/// Installs a service, and returns the command's exit code. `extra_steps` run last, so they can use
/// the service's account.
pub(super) fn install(
    args: &ServiceInstallArgs,
    service: ServiceDescription,
    extra_steps: Vec<Step>,
) -> Result<u8, Failure> {
    let config_step = configuration_step(args, &service)?;
    let ServiceDescription {
        daemon,
        config_path,
        is_config_complete,
        directory,
        machines_are_local_processes,
        ..
    } = service;
    let user = account_name(args, daemon)?;
    let has_no_coordinators = args.server.is_empty() && service.coordinators.is_empty();
    if has_no_coordinators && args.token_file.is_some() && !has_identity(&directory) {
        let message =
            format!("{} lists no coordinators, so the service cannot start", config_path.display());
        let fix = "pass --server HOST:PORT";
        if args.install.start {
            return Err(Failure::usage(message, fix));
        }
        print_message(&format!("warning: {message}; {fix}"));
    }
    let layout = Layout::detect(&args.install.root);
    let program = layout.program();
    let paths =
        UnitPaths { program, config_path: &config_path, data_dir: &directory, keys_dir: None };
    let unit_text =
        unit::service_unit(paths, daemon.unit_name(), &user, machines_are_local_processes);
    let mut steps = vec![Step::CreateAccount { name: user.clone(), home: directory.clone() }];
    steps.extend(layout.program_step());
    steps.extend([
        config_step,
        Step::CreateDirectory {
            path: directory.parent().unwrap_or(&directory).into(),
            mode: 0o755,
        },
        Step::CreateDirectory { path: directory.clone(), mode: 0o700 },
        Step::Chown { path: directory.clone(), owner: user.clone(), layout: SERVICE_LAYOUT },
    ]);
    let token_path = directory.join(TOKEN_FILE);
    let can_log_in = args.token_file.is_some() || token_path.exists() || has_identity(&directory);
    if let Some(token_file) = &args.token_file {
        let token_text = read_token(&args.install, token_file)?;
        steps.push(Step::WriteSecret { path: token_path, text: token_text, owner: user });
    }
    steps.extend(layout.unit_steps(&args.install.root, daemon, unit_text));
    steps.extend(extra_steps);
    if is_config_complete {
        return super::install(&args.install, layout, daemon, paths, steps, can_log_in);
    }
    super::apply_or_print_steps(&args.install, layout, paths, steps)?;
    print_message(&format!("next: complete {}, and run this command again", config_path.display()));
    Ok(0)
}

/// The step that creates the configuration file, adds the `--server` addresses to one that lists no
/// coordinators, or keeps it unchanged.
fn configuration_step(
    args: &ServiceInstallArgs,
    service: &ServiceDescription,
) -> Result<Step, Failure> {
    let servers = &args.server;
    let path = service.config_path.clone();
    for server in servers {
        tls::endpoint(server).map_err(|error| Failure::usage(format_error_chain(&error), ""))?;
    }
    if let Some(new_config_text) = &service.new_config_text {
        return Ok(Step::WriteFile {
            path,
            text: with_coordinators(new_config_text, servers),
            keep_existing: true,
        });
    }
    let prefixed_path = super::prefix_with_root(&args.install.root, &path);
    let bytes = std::fs::read(prefixed_path).map_err(|error| Failure::local(&error, ""))?;
    let text = yard_common::decode::to_text(&bytes)
        .map_err(|error| Failure::usage(format!("{}: {}", path.display(), error.message), ""))?;
    if servers.iter().all(|server| service.coordinators.contains(server)) {
        return Ok(Step::WriteFile { path, text: text.into(), keep_existing: true });
    }
    if !service.coordinators.is_empty() {
        let listed_coordinators = service.coordinators.join(",");
        let message = format!(
            "--server conflicts with {}, which lists {listed_coordinators}",
            path.display()
        );
        return Err(Failure::usage(
            message,
            "omit --server, or change `coordinators` in that file",
        ));
    }
    Ok(Step::AddSetting {
        path,
        line: coordinators_line(servers),
        text: with_coordinators(&text, servers),
    })
}

fn coordinators_line(servers: &[String]) -> String {
    format!("coordinators = {}", toml::Value::from(servers.to_vec()))
}

/// Sets `coordinators` in a configuration that lists none, and keeps the rest of its text.
fn with_coordinators(text: &str, servers: &[String]) -> String {
    if servers.is_empty() {
        return text.into();
    }
    let find_value_span =
        |text: &str| Some(DeTable::parse(text).ok()?.get_ref().get("coordinators")?.span());
    let uncommented = text.replacen("\n#coordinators = []", "\ncoordinators = []", 1);
    for candidate in [text, &uncommented] {
        if let Some(span) = find_value_span(candidate) {
            let list = toml::Value::from(servers.to_vec());
            return format!("{}{list}{}", &candidate[..span.start], &candidate[span.end..]);
        }
    }
    // Prepend the line: at the end of the file, it would belong to the last TOML table.
    let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    format!("{}{line_end}{text}", coordinators_line(servers))
}

/// Reads a service token from a private file, and validates it.
fn read_token(args: &InstallArgs, file: &Path) -> Result<Zeroizing<String>, Failure> {
    // With a `--root` other than `/`, the installation goes into a machine image.
    if args.root != Path::new("/") {
        let message = "cannot put a token into an image: a token works for only one instance";
        return Err(Failure::usage(
            message,
            "omit --token-file, and pass it on the machine itself",
        ));
    }
    let hint = "create a token: yard service token NAME --token-file FILE";
    let text = files::read_private(file, TOKEN_BYTES_MAX);
    let text =
        Zeroizing::new(text.map_err(|error| Failure::usage(format_error_chain(&error), hint))?);
    let token = Token::parse_for(TokenKind::Login, text.trim());
    token.map_err(|error| Failure::usage(format_error_chain(&error), hint))?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinators_are_set_outside_all_tables() {
        for (original, expected_template) in [
            ("a = 1\r\n[t]\r\n", "LINE\r\na = 1\r\n[t]\r\n"),
            ("a = 1\n#coordinators = []\n[t]", "a = 1\nLINE\n[t]"),
            ("a = 1\ncoordinators = [\n] # none\n", "a = 1\nLINE # none\n"),
            ("[t]\n#coordinators = []\n", "LINE\n[t]\n#coordinators = []\n"),
        ] {
            let expected = expected_template.replace("LINE", "coordinators = [\"h:1\"]");
            assert_eq!(with_coordinators(original, &["h:1".into()]), expected);
        }
    }
}
