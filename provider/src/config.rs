//! The configuration file of the provider service, and the list of drivers.
//!
//! ```toml
//! driver = "command"
//! coordinators = ["head.example.com:7100"]
//!
//! [command]
//! program = "/usr/local/lib/yard/my-cloud"
//! account = "project/region"
//! ```

use crate::driver::DriverSettings;
use crate::first_boot;
use std::path::{Path, PathBuf};
use yard_common::limits::MEMBERS_MAX;
use yard_common::spec::closest_match;
use yard_runtime::config::{self, ConfigError, Section, Setting};

/// Reads a driver's table. Returns `None` only if a required key is missing.
type ReadSettings = fn(&mut Section<'_>) -> Option<Box<dyn DriverSettings>>;

/// The drivers, by the name of their table. To register a new driver, add a line here.
const DRIVERS: &[(&str, ReadSettings)] = &[
    ("local", crate::local::read_settings),
    ("command", crate::command::read_settings),
    ("qemu", crate::qemu::read_settings),
    ("azure", crate::azure::read_settings),
    ("aws", crate::aws::read_settings),
    ("gcp", crate::gcp::read_settings),
];

/// The data directory, unless the configuration names another.
pub const DEFAULT_DIRECTORY: &str = "/var/lib/yard/provider";
/// The time limit of a driver call, unless the configuration sets another, in milliseconds.
const DEFAULT_CALL_TIMEOUT_MS: u64 = 120_000;

/// The configuration of a provider service.
#[derive(Debug)]
pub struct Config {
    /// The data directory, which holds the service's identity and the machine directories of the
    /// drivers `local` and `qemu`.
    pub directory: PathBuf,
    /// Coordinators to try, as `HOST:PORT`, in addition to those learned from the cluster.
    pub coordinators: Vec<String>,
    /// The file with the token that authenticates the service at its first start.
    pub token_file: Option<PathBuf>,
    /// The time limit of each driver call, in milliseconds.
    pub call_timeout_ms: u64,
    /// The name of the driver.
    pub driver_name: &'static str,
    /// The driver's settings.
    pub driver_settings: Box<dyn DriverSettings>,
    /// The operator's additions to the first-boot data.
    pub first_boot: first_boot::Settings,
}

impl Config {
    /// Reads a configuration file.
    ///
    /// # Errors
    /// If the file cannot be read, or has invalid values or unknown keys.
    pub fn read(path: &Path) -> Result<Config, ConfigError> {
        config::read(path, |root| Config::build(root, None))
    }

    /// Parses a configuration. `file_name` appears in error messages.
    ///
    /// # Errors
    /// If the text has invalid values or unknown keys.
    pub fn parse(text: &str, file_name: &str) -> Result<Config, ConfigError> {
        config::parse(text, file_name, |root| Config::build(root, None))
    }

    /// Describes every setting of a configuration with this driver, for generating a template.
    #[must_use]
    pub fn describe_settings(driver: &str) -> Vec<Setting> {
        config::list_settings(|root| Config::build(root, Some(driver)))
    }

    /// Builds the configuration from the file's root table. `default_driver` is used if the file
    /// names no driver, so that `describe_settings` can list the settings of a driver without a
    /// file.
    fn build(root: &mut Section<'_>, default_driver: Option<&str>) -> Option<Config> {
        let expected_drivers = format!("one of {}", driver_names().collect::<Vec<_>>().join(", "));
        root.describe_next_key("How machines are created");
        let requested_driver = root
            .required::<String>("driver", &expected_drivers)
            .or(default_driver.map(String::from));
        root.describe_next_key("Data directory, for the service's identity and for local machines");
        let directory = root.path("directory", Path::new(DEFAULT_DIRECTORY));
        if !directory.is_absolute() {
            let directory_text = directory.display().to_string();
            root.report_invalid(
                "directory",
                &directory_text,
                "the path is relative",
                "write an absolute path",
            );
        }
        root.describe_next_key(
            "Coordinators to try; those learned from the cluster are remembered",
        );
        let coordinators = root.list("coordinators", MEMBERS_MAX, "\"host:port\"");
        root.describe_next_key("File with a token from `yard service add`, for the first start");
        let token_file = root.optional("token_file", "a path");
        root.describe_next_key("Time limit of each driver call");
        let call_timeout_ms =
            root.duration_ms("call_timeout_ms", DEFAULT_CALL_TIMEOUT_MS, 100..=600_000);
        let registered_driver = DRIVERS
            .iter()
            .find(|(driver_name, _)| Some(*driver_name) == requested_driver.as_deref());
        let Some(&(driver_name, read_settings)) = registered_driver else {
            // The driver is missing or unknown. Do not also report the drivers' tables as unknown
            // keys: one of them probably belongs to the driver that the operator meant.
            driver_names().chain(["first_boot"]).for_each(|table| root.ignore_key(table));
            let requested_driver = requested_driver?;
            let most_similar_driver = closest_match(&requested_driver, driver_names());
            let fix = format!("write {}", most_similar_driver.unwrap_or(&expected_drivers));
            root.report_invalid("driver", &requested_driver, "there is no such driver", &fix);
            return None;
        };
        // Read only this driver's table. Those of other drivers would have no effect, and are
        // therefore refused as unknown keys.
        let driver_settings = root.section(driver_name, read_settings);
        let first_boot =
            if driver_settings.as_ref().is_none_or(|settings| settings.uses_first_boot()) {
                root.section("first_boot", first_boot::Settings::read)
            } else {
                first_boot::Settings::default()
            };
        let driver_settings = driver_settings?;
        let first_boot =
            first_boot::Settings { cloud: driver_settings.agent_cloud_name(), ..first_boot };
        Some(Config {
            directory,
            coordinators,
            token_file,
            call_timeout_ms,
            driver_name,
            driver_settings,
            first_boot,
        })
    }
}

/// The names of all drivers.
pub fn driver_names() -> impl Iterator<Item = &'static str> {
    DRIVERS.iter().map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_invalid_and_unused_settings_are_refused() {
        for (text, expected) in [
            ("", "add driver = one of local, command, qemu"),
            ("driver = 'ec2'", "there is no such driver"),
            ("driver = 'local'\nlocal.machine_max = 1", "machines_max"),
            ("driver = 'local'\n[qemu]", "there is no such setting"),
            ("driver = 'local'\n[first_boot]", "there is no such setting"),
            ("driver = 'local'\ndirectory = 'here'", "the path is relative"),
            ("driver = 'command'\ncommand.program = '/bin/true'", "add account ="),
        ] {
            let message = Config::parse(text, "p.toml").unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(
            Config::parse("driver = 'qemu'\n[first_boot]", "p.toml").unwrap().driver_name,
            "qemu"
        );
    }

    #[test]
    fn a_misspelled_choice_is_the_only_problem_reported() {
        let gcp = "[gcp]\nendpoint = 'https://a'\nproject = 'p'\nzone = 'a-b-c'\nkey_file = '/k'";
        for (driver, credentials, fix) in [
            ("GCP", "service-account-key", "write gcp"),
            ("gcp", "Service_Account_Key", "write \"service-account-key\""),
        ] {
            let text = format!("driver = '{driver}'\n{gcp}\ncredentials = '{credentials}'");
            let error = Config::parse(&text, "p.toml").unwrap_err();
            let fixes: Vec<&str> = error.problems().iter().map(|problem| &*problem.fix).collect();
            assert_eq!(fixes, [fix]);
        }
    }
}
