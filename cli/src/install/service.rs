//! The installation of a service: its account, data directory, token and unit.

use super::plan::Step;
use super::unit::{self, UnitPaths};
use super::{Daemon, PROGRAM, account, link};
use std::path::{Path, PathBuf};
use yard_cli::args::{InstallArgs, ServiceInstallArgs};
use yard_cli::failure::Failure;
use yard_cli::output::say;
use yard_runtime::files;
use yard_runtime::identity::{Token, TokenKind};
use yard_runtime::tls;
use yard_sdk::error::chain;
use yard_service::{TOKEN_FILE, has_identity};
use zeroize::Zeroizing;

const TOKEN_BYTES_MAX: usize = 1_024;

/// What differs between services.
pub(super) struct Service {
    pub(super) daemon: Daemon,
    /// The path of its configuration file on the target machine.
    pub(super) settings: PathBuf,
    /// The text of that file.
    pub(super) text: String,
    /// Whether the file is complete, so that the service can start.
    pub(super) is_configured: bool,
    pub(super) directory: PathBuf,
    /// Whether it starts processes that must outlive it.
    pub(super) runs_machines: bool,
}

/// Sets `coordinators` in the template of a configuration file.
pub(super) fn with_coordinators(template: &str, servers: &[String]) -> Result<String, Failure> {
    for server in servers {
        tls::endpoint(server).map_err(|error| Failure::usage(chain(&error), ""))?;
    }
    let line = format!("\ncoordinators = {}\n", toml::Value::from(servers.to_vec()));
    Ok(match servers.is_empty() {
        true => template.into(),
        false => template.replacen("\n#coordinators = []\n", &line, 1),
    })
}

/// Installs a service.
pub(super) fn install(args: &ServiceInstallArgs, service: Service) -> Result<u8, Failure> {
    let Service { daemon, settings, text, is_configured, directory, runs_machines } = service;
    let installed = super::settings_in(&args.install.root, None, &unit_path(daemon)).1;
    let previous = std::fs::read_to_string(installed).unwrap_or_default();
    let previous = previous.lines().find_map(|line| line.strip_prefix("User="));
    let user = args.user.as_deref().or(previous).unwrap_or(daemon.unit()).to_string();
    account::check_name(&user)?;
    let program = Path::new(PROGRAM);
    let paths = UnitPaths { program, settings: &settings, directory: &directory, keys: None };
    let unit = unit::service(paths, daemon.unit(), &user, runs_machines);
    let mut steps = vec![
        Step::Account { name: user.clone(), home: directory.clone() },
        Step::Program(program.into()),
        Step::File { path: settings.clone(), text, keeps: true },
        Step::Directory { path: directory.parent().unwrap_or(&directory).into(), mode: 0o755 },
        Step::Directory { path: directory.clone(), mode: 0o700 },
        Step::Owner { path: directory.clone(), name: user.clone() },
    ];
    let token = directory.join(TOKEN_FILE);
    let can_log_in = args.token_file.is_some() || token.exists() || has_identity(&directory);
    if let Some(file) = &args.token_file {
        let text = read_token(&args.install, file)?;
        steps.push(Step::Secret { path: token, text, owner: user });
    }
    steps.extend([Step::File { path: daemon.unit_file(), text: unit, keeps: false }, link(daemon)]);
    if is_configured {
        return super::install(&args.install, daemon, paths, steps, can_log_in);
    }
    super::carry_out(&args.install, paths, steps)?;
    say(&format!("next: complete {}, and run this command again", settings.display()));
    Ok(0)
}

fn unit_path(daemon: Daemon) -> String {
    daemon.unit_file().display().to_string()
}

fn read_token(args: &InstallArgs, file: &Path) -> Result<Zeroizing<String>, Failure> {
    if args.root != Path::new("/") {
        let message = "cannot put a token into an image: a token works for only one instance";
        return Err(Failure::usage(
            message,
            "omit --token-file, and pass it on the machine itself",
        ));
    }
    let hint = "create a token: yard service token NAME --token-file FILE";
    let text = files::read_private(file, TOKEN_BYTES_MAX);
    let text = Zeroizing::new(text.map_err(|error| Failure::usage(chain(&error), hint))?);
    let token = Token::parse_for(TokenKind::Login, text.trim());
    token.map_err(|error| Failure::usage(chain(&error), hint))?;
    Ok(text)
}
