//! `yard portal install`, `yard portal uninstall`.

use super::service::{self, Service};
use super::{Daemon, check_root, remove, settings_in};
use crate::daemon::portal::{SETTINGS, read};
use std::path::Path;
use yard_cli::args::{PortalInstallArgs, UninstallArgs};
use yard_cli::failure::Failure;
use yard_portal::config::{Config, DIRECTORY};
use yard_runtime::config::template;

pub(crate) fn install_portal(args: &PortalInstallArgs) -> Result<u8, Failure> {
    let (install, servers) = (&args.service.install, &args.service.server);
    let (settings, here) = settings_in(&install.root, install.config.as_ref(), SETTINGS);
    let url = args.url.as_ref().map(ToString::to_string);
    let (text, directory) = if here.exists() {
        let config = read(&here)?;
        if url.is_some_and(|url| url != config.url.to_string())
            || !servers.is_empty() && *servers != config.coordinators
        {
            let message = format!("--url or --server conflicts with {}", settings.display());
            return Err(Failure::usage(message, "omit these flags, or change that file"));
        }
        (
            std::fs::read_to_string(&here).map_err(|error| Failure::local(&error, ""))?,
            config.directory,
        )
    } else {
        let url = url.filter(|it| it.starts_with("https:"));
        let url = url.ok_or_else(|| {
            Failure::usage(
                "a new configuration needs an HTTPS address",
                "pass --url https://HOST:8443",
            )
        })?;
        let head = "Portal configuration. Each setting is shown with its default. To change one, \
                    uncomment it and run: systemctl restart yard-portal";
        (
            service::with_coordinators(
                &template(head, &Config::settings(), &[("url", &url)]),
                servers,
            )?,
            DIRECTORY.into(),
        )
    };
    service::install(
        &args.service,
        Service {
            daemon: Daemon::Portal,
            settings,
            text,
            is_configured: true,
            runs_machines: false,
            directory,
        },
    )
}

pub(crate) fn uninstall_portal(args: &UninstallArgs) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let (settings, _) = settings_in(Path::new("/"), args.config.as_ref(), SETTINGS);
    let directory = if settings.exists() { read(&settings)?.directory } else { DIRECTORY.into() };
    let note = "unless another instance runs, single sign-on and notifications stop";
    remove::uninstall_service(args, Daemon::Portal, &settings, &directory, note)
}
