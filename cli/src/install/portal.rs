//! `yard portal install`, `yard portal uninstall`.

use super::service::{self, ServiceDescription};
use super::{Daemon, InstallPaths, check_privileges, install_paths, remove};
use crate::daemon::portal::{DEFAULT_CONFIG_PATH, read_config};
use std::path::Path;
use yard_cli::args::{PortalInstallArgs, UninstallArgs};
use yard_cli::failure::Failure;
use yard_portal::config::{Config, DEFAULT_DIRECTORY};
use yard_runtime::config::render_template;

/// Installs the portal as a service.
pub(crate) fn install_portal(args: &PortalInstallArgs) -> Result<u8, Failure> {
    let install_args = &args.service.install;
    let InstallPaths { on_installed_machine: config_path, with_root_prefix: prefixed_config_path } =
        install_paths(&install_args.root, install_args.config.as_ref(), DEFAULT_CONFIG_PATH);
    let url = args.url.as_ref().map(ToString::to_string);
    let (new_config_text, coordinators, directory) = if prefixed_config_path.exists() {
        let config = read_config(&prefixed_config_path)?;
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
        let text = render_template(header, &Config::settings(), &[("url", &url)]);
        (Some(text), Vec::new(), DEFAULT_DIRECTORY.into())
    };
    let service = ServiceDescription {
        daemon: Daemon::Portal,
        config_path,
        new_config_text,
        coordinators,
        // A new portal configuration has all required settings, unlike a new provider
        // configuration.
        is_config_complete: true,
        // Only a provider has machines.
        machines_are_local_processes: false,
        directory,
    };
    let extra_steps = Vec::new();
    service::install(&args.service, service, extra_steps)
}

/// Removes the portal service from this machine.
pub(crate) fn uninstall_portal(args: &UninstallArgs) -> Result<u8, Failure> {
    check_privileges(Path::new("/"))?;
    let config_path = install_paths(Path::new("/"), args.config.as_ref(), DEFAULT_CONFIG_PATH)
        .on_installed_machine;
    let (certificate_files, directory) = if config_path.exists() {
        let config = read_config(&config_path)?;
        (config.self_signed_files(), config.directory)
    } else {
        (Vec::new(), DEFAULT_DIRECTORY.into())
    };
    let consequence = "unless another instance runs, single sign-on and notifications stop";
    remove::uninstall_service(
        args,
        Daemon::Portal,
        &config_path,
        &directory,
        certificate_files,
        consequence,
    )
}
