//! `yard portal install`, `yard portal uninstall`.

use super::service::{self, Service};
use super::{Daemon, InstallPaths, check_root, remove, settings_in};
use crate::daemon::portal::{SETTINGS, read};
use std::path::Path;
use yard_cli::args::{PortalInstallArgs, UninstallArgs};
use yard_cli::failure::Failure;
use yard_portal::config::{Config, DIRECTORY};
use yard_runtime::config::template;

/// Installs the portal as a service.
pub(crate) fn install_portal(args: &PortalInstallArgs) -> Result<u8, Failure> {
    let install = &args.service.install;
    let InstallPaths { target: config_path, local: local_config_path } =
        settings_in(&install.root, install.config.as_ref(), SETTINGS);
    let url = args.url.as_ref().map(ToString::to_string);
    let (new_config_text, coordinators, directory) = if local_config_path.exists() {
        let config = read(&local_config_path)?;
        if url.is_some_and(|url| url != config.url.to_string()) {
            let message = format!("--url conflicts with {}", config_path.display());
            return Err(Failure::usage(message, "omit --url, or change that file"));
        }
        (None, config.coordinators, config.directory)
    } else {
        let url = url.filter(|url| url.starts_with("https:")).ok_or_else(|| {
            let fix = "pass --url https://HOST:8443";
            Failure::usage("a new configuration needs an HTTPS address", fix)
        })?;
        let header = "Portal configuration. Each setting is shown with its default. To change one, \
                    uncomment it and run: systemctl restart yard-portal";
        let text = template(header, &Config::settings(), &[("url", &url)]);
        (Some(text), Vec::new(), DIRECTORY.into())
    };
    let service = Service {
        daemon: Daemon::Portal,
        settings: config_path,
        template: new_config_text,
        coordinators,
        is_configured: true,
        runs_machines: false,
        directory,
    };
    service::install(&args.service, service, Vec::new())
}

/// Removes the portal service from this machine.
pub(crate) fn uninstall_portal(args: &UninstallArgs) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let config_path = settings_in(Path::new("/"), args.config.as_ref(), SETTINGS).target;
    let directory =
        if config_path.exists() { read(&config_path)?.directory } else { DIRECTORY.into() };
    let consequence = "unless another instance runs, single sign-on and notifications stop";
    remove::uninstall_service(args, Daemon::Portal, &config_path, &directory, consequence)
}
