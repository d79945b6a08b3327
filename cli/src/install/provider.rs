//! `yard provider install`, `yard provider uninstall`.

use super::service::{self, Service};
use super::{Daemon, check_root, metadata, remove, settings_in};
use crate::daemon::provider::{SETTINGS, read};
use std::path::{Path, PathBuf};
use yard_cli::args::{ProviderInstallArgs, UninstallArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::output::say;
use yard_provider::config::{Config, DIRECTORY, drivers};
use yard_runtime::config::template;

/// Installs a provider service.
pub(crate) fn install_provider(args: &ProviderInstallArgs) -> Result<u8, Failure> {
    let install = &args.service.install;
    let (settings, here) = settings_in(&install.root, install.config.as_ref(), SETTINGS);
    let (template, config) = if here.exists() {
        let config = read(&here)?;
        if args.driver.as_ref().is_some_and(|driver| driver != config.driver) {
            let message = format!("--driver conflicts with {}", settings.display());
            return Err(Failure::usage(message, "omit --driver, or change that file"));
        }
        (None, Some(config))
    } else {
        let text = new_configuration(args)?;
        // The template lacks the values of a driver's required settings.
        let config = Config::parse(&text, SETTINGS).ok();
        (Some(text), config)
    };
    let host = config.as_ref().and_then(|config| config.settings.metadata_host());
    let is_restricted = args.restrict_metadata || metadata::is_installed(&install.root);
    let mut restriction = Vec::new();
    if is_restricted {
        let user = service::user(&args.service, Daemon::Provider)?;
        restriction = metadata::steps(install, host, &user)?;
    } else if host.is_some() {
        say(metadata::WARNING);
    }
    let service = Service {
        daemon: Daemon::Provider,
        settings,
        template,
        coordinators: config.as_ref().map_or(Vec::new(), |config| config.coordinators.clone()),
        is_configured: config.is_some(),
        runs_machines: config.as_ref().is_some_and(|config| config.settings.runs_machines_here()),
        directory: config.map_or(DIRECTORY.into(), |config| config.directory),
    };
    let code = service::install(&args.service, service, restriction)?;
    if is_restricted {
        metadata::activate(install)?;
    }
    Ok(code)
}

fn new_configuration(args: &ProviderInstallArgs) -> Result<String, Failure> {
    let names: Vec<&str> = drivers().collect();
    let Some(driver) = args.driver.as_deref().filter(|driver| names.contains(driver)) else {
        let message = match &args.driver {
            Some(driver) => format!("there is no driver {driver:?}"),
            None => "a new configuration needs a driver".into(),
        };
        return Err(Failure::usage(message, format!("pass --driver {}", names.join("|"))));
    };
    let head = "Provider configuration. Each setting is shown with its default. To change one, \
         uncomment it and run: systemctl restart yard-provider";
    Ok(template(head, &Config::settings(driver), &[("driver", driver)]))
}

/// Removes the provider service from this machine.
pub(crate) fn uninstall_provider(args: &UninstallArgs) -> Result<u8, Failure> {
    check_root(Path::new("/"))?;
    let (settings, _) = settings_in(Path::new("/"), args.config.as_ref(), SETTINGS);
    let directory = directory_of(&settings)?;
    let machines = yard_provider::host::count(&directory);
    let machines = machines.map_err(|error| Failure::new(exit::REFUSED, error.message, ""))?;
    if machines > 0 {
        let message = format!("cannot uninstall the provider: this host has {machines} machines");
        let hint = format!(
            "run `yard pool scale POOL 0 --wait` for their pools; if the cluster no longer exists, \
             kill their processes and remove {}",
            directory.join("vms").display()
        );
        return Err(Failure::new(exit::REFUSED, message, hint));
    }
    if metadata::is_installed(Path::new("/")) {
        say(metadata::KEPT);
    }
    let note = "unless another instance runs, its pools can no longer create or delete VMs";
    remove::uninstall_service(args, Daemon::Provider, &settings, &directory, note)
}

/// The data directory of a configuration that may be missing or incomplete.
fn directory_of(settings: &Path) -> Result<PathBuf, Failure> {
    if !settings.exists() {
        return Ok(DIRECTORY.into());
    }
    let hint = format!("fix {}", settings.display());
    let text = std::fs::read_to_string(settings).map_err(|error| Failure::local(&error, &hint))?;
    let table: toml::Table = text.parse().map_err(|error| Failure::local(&error, &hint))?;
    if table.contains_key("directory") {
        // `--purge` deletes it, so only a valid file may name it.
        Ok(read(settings)?.directory)
    } else {
        Ok(DIRECTORY.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use yard_cli::args::{InstallArgs, ServiceInstallArgs};

    fn install(root: &Path, driver: Option<&str>) -> Result<String, Failure> {
        fs::create_dir_all(root.join("etc")).unwrap();
        fs::write(root.join("etc/passwd"), "yard-provider:x:998:997::/:/\n").unwrap();
        let install = InstallArgs { config: None, root: root.into(), dry_run: false, start: false };
        let server = vec!["head:7100".into()];
        let service = ServiceInstallArgs { install, user: None, server, token_file: None };
        install_provider(&ProviderInstallArgs {
            driver: driver.map(String::from),
            restrict_metadata: false,
            service,
        })?;
        Ok(fs::read_to_string(root.join("etc/systemd/system/yard-provider.service")).unwrap())
    }

    #[test]
    fn the_unit_fits_the_driver() {
        let root = tempfile::tempdir().unwrap();
        let (root, settings) = (root.path(), root.path().join("etc/yard/provider.toml"));
        assert!(install(root, None).unwrap_err().hint.contains("local|command|qemu"));
        let unit = install(root, Some("qemu")).unwrap();
        assert!(unit.contains("\nKillMode=process\n") && unit.contains("\nUser=yard-provider\n"));
        assert_eq!(read(&settings).unwrap().coordinators, ["head:7100"]);
        assert!(install(root, Some("command")).unwrap_err().message.contains("conflicts"));

        fs::remove_file(&settings).unwrap();
        let unit = install(root, Some("command")).unwrap();
        assert!(unit.contains("\nNoNewPrivileges=yes\n") && !unit.contains("KillMode"));
        assert!(install(root, None).unwrap_err().message.contains("add program ="));
        assert_eq!(directory_of(&settings).unwrap(), Path::new(DIRECTORY));
    }
}
