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
    let install = &args.service.install;
    let (settings, here) = settings_in(&install.root, install.config.as_ref(), SETTINGS);
    let url = args.url.as_ref().map(ToString::to_string);
    let (template, coordinators, directory) = if here.exists() {
        let config = read(&here)?;
        if url.is_some_and(|url| url != config.url.to_string()) {
            let message = format!("--url conflicts with {}", settings.display());
            return Err(Failure::usage(message, "omit --url, or change that file"));
        }
        (None, config.coordinators, config.directory)
    } else {
        let url = url.filter(|url| url.starts_with("https:")).ok_or_else(|| {
            let fix = "pass --url https://HOST:8443";
            Failure::usage("a new configuration needs an HTTPS address", fix)
        })?;
        let head = "Portal configuration. Each setting is shown with its default. To change one, \
                    uncomment it and run: systemctl restart yard-portal";
        let text = template(head, &Config::settings(), &[("url", &url)]);
        (Some(text), Vec::new(), DIRECTORY.into())
    };
    let service = Service {
        daemon: Daemon::Portal,
        settings,
        template,
        coordinators,
        is_configured: true,
        runs_machines: false,
        directory,
    };
    service::install(&args.service, service, Vec::new())
}

pub(crate) fn uninstall_portal(args: &UninstallArgs) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let (settings, _) = settings_in(Path::new("/"), args.config.as_ref(), SETTINGS);
    let directory = if settings.exists() { read(&settings)?.directory } else { DIRECTORY.into() };
    let note = "unless another instance runs, single sign-on and notifications stop";
    remove::uninstall_service(args, Daemon::Portal, &settings, &directory, note)
}
