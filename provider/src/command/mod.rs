//! The `command` driver: runs the operator's program once for each call.
//!
//! - `protocol`: the JSON of requests and responses (docs/operating/providers.md)
//! - `program`: one run of the program
//!
//! **Invariant.** A crash, a timeout or invalid output is a transient error. It never means that a
//! VM does not exist.

mod program;
mod protocol;
#[cfg(test)]
pub(crate) mod tests;

use crate::driver::{Driver, DriverContext, DriverSettings, ListedVm, NewVm, VmKey, VmState};
use crate::error::{invalid_request_error, transient_error};
use program::Program;
use protocol::{BootLogResult, DescribeResult, EmptyResult, GetResult, ListResult, Request};
use rustix::fs::Access;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::sync::Arc;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{MachineResources, ProviderError};
use yard_runtime::config::Section;

const ARGUMENTS_MAX: usize = 64;
const ACCOUNT_BYTES_MAX: usize = 256;

/// The driver. Its only state is its settings, so this type implements [`DriverSettings`] too.
#[derive(Clone, Debug)]
struct CommandDriver {
    program: Program,
    /// The operator's name for the set of VMs that the program manages, such as "project/region".
    account: String,
    /// How often VMs are listed, and how long a new VM may take to become visible.
    polling: reconcile::PollingSettings,
}

/// Reads the table `[command]`.
pub fn read_settings(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    section.describe_next_key("The program that carries out each call");
    let path = section.required::<PathBuf>("program", "\"/absolute/path\"");
    if let Some(path) = path.as_ref().filter(|path| !path.is_absolute()) {
        let path_text = path.display().to_string();
        section.report_invalid(
            "program",
            &path_text,
            "the path is relative",
            "write an absolute path",
        );
    }
    section.describe_next_key("Its arguments, which every user of this host can see");
    let arguments = section.list("args", ARGUMENTS_MAX, "strings");
    section.describe_next_key(
        "A name for the set of VMs that the program sees, equal on all instances",
    );
    let account = section.required::<String>("account", "\"project/region\"");
    let is_invalid_account = |text: &&String| {
        text.is_empty() || text.len() > ACCOUNT_BYTES_MAX || text.contains(char::is_control)
    };
    if let Some(account) = account.as_ref().filter(is_invalid_account) {
        let fix = format!("write one line of 1 to {ACCOUNT_BYTES_MAX} bytes");
        section.report_invalid("account", account, "invalid account name", &fix);
    }
    section.describe_next_key("How long `get` may still miss a new VM");
    let visibility_delay_ms = section.duration_ms("visibility_ms", 60_000, 0..=3_600_000);
    section.describe_next_key("Interval between `list` calls");
    let list_interval_ms = section.duration_ms("list_interval_ms", 60_000, 100..=3_600_000);
    Some(Box::new(CommandDriver {
        program: Program { path: path?, arguments, directory: "/".into() },
        account: account?,
        polling: reconcile::PollingSettings { visibility_delay_ms, list_interval_ms },
    }))
}

impl DriverSettings for CommandDriver {
    fn create_driver(&self, context: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError> {
        let path = &self.program.path;
        let reason = match rustix::fs::access(path, Access::EXEC_OK) {
            Ok(()) if path.is_file() => {
                // Detect a script that cannot start, since the kernel's error would be unclear.
                if let Some(problem) = program::diagnose_script(path) {
                    return Err(invalid_request_error(format!(
                        "cannot run {}: {problem}",
                        path.display()
                    )));
                }
                let mut driver = self.clone();
                driver.program.directory.clone_from(&context.data_dir);
                return Ok(Arc::new(driver));
            }
            Ok(()) => "not a file".into(),
            Err(error) => error.to_string(),
        };
        let path = path.display();
        Err(invalid_request_error(format!(
            "cannot run {path}: {reason}; set command.program to an executable"
        )))
    }

    fn machines_are_local_processes(&self) -> bool {
        false
    }

    fn configured_pool_names(&self) -> Option<Vec<&str>> {
        None
    }

    fn polling_settings(&self) -> reconcile::PollingSettings {
        self.polling
    }
}

impl CommandDriver {
    /// Runs the program for one request. An error in the program's response takes precedence over
    /// its exit status.
    async fn call<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<T, ProviderError> {
        let output = self.program.run(&request.to_json()).await?;
        let call_error = |reason: &str| {
            let program = self.program.path.display();
            let call_name = request.name();
            transient_error(format!(
                "{program} failed in `{call_name}`: {reason}{}",
                output.stderr_suffix()
            ))
        };
        // The outer result says whether the response is valid. The inner one is the program's
        // answer.
        match (protocol::parse(&output.stdout), output.failure_description()) {
            (Ok(Err(error)), _) => Err(error),
            (_, Some(failure)) => Err(call_error(&failure)),
            (Ok(Ok(result)), None) => Ok(result),
            (Err(reason), None) => Err(call_error(&format!("invalid response: {reason}"))),
        }
    }
}

#[tonic::async_trait]
impl Driver for CommandDriver {
    fn account_name(&self) -> String {
        self.account.clone()
    }

    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError> {
        self.call::<DescribeResult>(Request::Describe(shape)).await?.into_resources(shape)
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        self.call(Request::Create(vm)).await.map(|EmptyResult {}| ())
    }

    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        self.call(Request::Get(key)).await.map(GetResult::into_state)
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        self.call(Request::List(cluster)).await.map(ListResult::into_vms)
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.call(Request::Delete(key)).await.map(|EmptyResult {}| ())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.call(Request::Reboot(key)).await.map(|EmptyResult {}| ())
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        self.call(Request::BootLog(key)).await.map(|BootLogResult { text }| text)
    }
}
