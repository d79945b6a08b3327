//! `yard provider install`, `yard provider uninstall`.

use super::service::{self, ServiceDescription};
use super::{Daemon, InstallPaths, check_privileges, install_paths, metadata, remove};
use crate::daemon::provider::{DEFAULT_CONFIG_PATH, read_config};
use std::path::{Path, PathBuf};
use yard_cli::args::{ProviderInstallArgs, UninstallArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_provider::config::{Config, DEFAULT_DIRECTORY, driver_names};
use yard_runtime::config::render_template;

/// Installs a provider service.
pub(crate) fn install_provider(args: &ProviderInstallArgs) -> Result<u8, Failure> {
    let install_args = &args.service.install;
    // With `--root DIR`, the provider is installed into the machine image in that directory.
    let InstallPaths { on_installed_machine: config_path, with_root_prefix: prefixed_config_path } =
        install_paths(&install_args.root, install_args.config.as_ref(), DEFAULT_CONFIG_PATH);
    let (new_config_text, config) = if prefixed_config_path.exists() {
        let config = read_config(&prefixed_config_path)?;
        if args.driver.as_ref().is_some_and(|driver| driver != config.driver_name) {
            let message = format!("--driver conflicts with {}", config_path.display());
            return Err(Failure::usage(message, "omit --driver, or change that file"));
        }
        (None, Some(config))
    } else {
        let text = render_new_config(args)?;
        // Parsing fails if the driver has required settings, which the template leaves unset.
        let config = Config::parse(&text, DEFAULT_CONFIG_PATH).ok();
        (Some(text), config)
    };
    // The cloud's metadata service issues the provider's credentials. A firewall rule can keep
    // other accounts on this host from reaching it.
    let metadata_host = config.as_ref().and_then(|config| config.driver_settings.metadata_host());
    let should_restrict_metadata =
        args.restrict_metadata || metadata::is_rule_installed(&install_args.root);
    let mut firewall_steps = Vec::new();
    if should_restrict_metadata {
        let user = service::account_name(&args.service, Daemon::Provider)?;
        firewall_steps = metadata::rule_install_steps(install_args, metadata_host, &user)?;
    } else if metadata_host.is_some() {
        print_message(metadata::UNRESTRICTED_WARNING);
    }
    let service = ServiceDescription {
        daemon: Daemon::Provider,
        config_path,
        new_config_text,
        coordinators: config.as_ref().map_or(Vec::new(), |config| config.coordinators.clone()),
        is_config_complete: config.is_some(),
        machines_are_local_processes: config
            .as_ref()
            .is_some_and(|config| config.driver_settings.machines_are_local_processes()),
        directory: config.map_or(DEFAULT_DIRECTORY.into(), |config| config.directory),
    };
    let exit_code = service::install(&args.service, service, firewall_steps)?;
    if should_restrict_metadata {
        metadata::activate(install_args)?;
    }
    Ok(exit_code)
}

/// The text of a new configuration file for the driver that `--driver` names.
fn render_new_config(args: &ProviderInstallArgs) -> Result<String, Failure> {
    let driver_names: Vec<&str> = driver_names().collect();
    let Some(driver) = args.driver.as_deref().filter(|driver| driver_names.contains(driver)) else {
        let message = match &args.driver {
            Some(driver) => format!("there is no driver {driver:?}"),
            None => "a new configuration needs a driver".into(),
        };
        return Err(Failure::usage(message, format!("pass --driver {}", driver_names.join("|"))));
    };
    let header = "Provider configuration. Each setting is shown with its default. To change one, \
         uncomment it and run: systemctl restart yard-provider";
    Ok(render_template(header, &Config::describe_settings(driver), &[("driver", driver)]))
}

/// Removes the provider service from this host.
pub(crate) fn uninstall_provider(args: &UninstallArgs) -> Result<u8, Failure> {
    check_privileges(Path::new("/"))?;
    if !args.dry_run {
        check_no_machines(args)?;
    }
    if metadata::is_rule_installed(Path::new("/")) {
        print_message(metadata::RULE_KEPT_NOTE);
    }
    let config_path = installed_config_path(args);
    let data_dir = configured_data_dir(config_path)?;
    let consequence = "unless another instance runs, its pools can no longer create or delete VMs";
    let no_files = Vec::new();
    remove::uninstall_service(args, Daemon::Provider, config_path, &data_dir, no_files, consequence)
}

/// Fails if VMs that the provider created still exist on this host.
pub(super) fn check_no_machines(args: &UninstallArgs) -> Result<(), Failure> {
    let data_dir = configured_data_dir(installed_config_path(args))?;
    let machine_count = yard_provider::host::count_machines(&data_dir)
        .map_err(|error| Failure::new(exit::FAILED, error.message, /* fix */ ""))?;
    if machine_count > 0 {
        let message =
            format!("cannot uninstall the provider: this host has {machine_count} machines");
        let fix = format!(
            "run `yard pool scale POOL 0 --wait` for their pools; if the cluster no longer exists, \
             kill their processes and remove {}",
            data_dir.join("vms").display()
        );
        return Err(Failure::new(exit::FAILED, message, fix));
    }
    Ok(())
}

fn installed_config_path(args: &UninstallArgs) -> &Path {
    args.config.as_deref().unwrap_or(Path::new(DEFAULT_CONFIG_PATH))
}

/// The data directory according to a configuration file, which may be missing or incomplete.
fn configured_data_dir(config_path: &Path) -> Result<PathBuf, Failure> {
    if !config_path.exists() {
        return Ok(DEFAULT_DIRECTORY.into());
    }
    let fix = format!("fix {}", config_path.display());
    let text =
        std::fs::read_to_string(config_path).map_err(|error| Failure::local(&error, &fix))?;
    let table: toml::Table = text.parse().map_err(|error| Failure::local(&error, &fix))?;
    if table.contains_key("directory") {
        // `--purge` deletes this directory, so trust the path only if the whole file is valid.
        Ok(read_config(config_path)?.directory)
    } else {
        Ok(DEFAULT_DIRECTORY.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use yard_cli::args::{InstallArgs, ServiceInstallArgs};

    /// Installs a provider into a machine image at `root`, and returns the text of its systemd
    /// unit.
    fn install_into_image(root: &Path, driver: Option<&str>) -> Result<String, Failure> {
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
    fn unit_depends_on_the_driver_and_a_missing_or_conflicting_driver_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let config_path = root.join("etc/yard/provider.toml");
        assert!(install_into_image(root, None).unwrap_err().fix.contains("local|command|qemu"));
        let unit = install_into_image(root, Some("qemu")).unwrap();
        assert!(unit.contains("\nKillMode=process\n") && unit.contains("\nUser=yard-provider\n"));
        assert_eq!(read_config(&config_path).unwrap().coordinators, ["head:7100"]);
        assert!(
            install_into_image(root, Some("command")).unwrap_err().message.contains("conflicts")
        );

        fs::remove_file(&config_path).unwrap();
        let unit = install_into_image(root, Some("command")).unwrap();
        assert!(unit.contains("\nNoNewPrivileges=yes\n") && !unit.contains("KillMode"));
        assert!(install_into_image(root, None).unwrap_err().message.contains("add program ="));
        assert_eq!(configured_data_dir(&config_path).unwrap(), Path::new(DEFAULT_DIRECTORY));
    }
}
