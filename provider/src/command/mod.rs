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

use crate::driver::{Context, Driver, DriverSettings, ListedVm, NewVm, VmKey, VmState};
use crate::error::{invalid, transient};
use program::Program;
use protocol::{BootLog, Described, Done, Listed, Request, State};
use rustix::fs::Access;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::sync::Arc;
use yard_autoscaler::reconcile;
use yard_common::id::ClusterId;
use yard_core::provision::{ProviderError, Resources};
use yard_runtime::config::Section;

const ARGUMENTS_MAX: usize = 64;
const ACCOUNT_BYTES_MAX: usize = 256;

/// The settings of the driver, which are also its only state.
#[derive(Clone, Debug)]
struct Command {
    program: Program,
    account: String,
    polling: reconcile::Settings,
}

/// Reads the table `[command]`.
pub fn read(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    section.about("The program that carries out each call");
    let path = section.required::<PathBuf>("program", "\"/absolute/path\"");
    if let Some(path) = path.as_ref().filter(|path| !path.is_absolute()) {
        let path_text = path.display().to_string();
        section.refuse("program", &path_text, "the path is relative", "write an absolute path");
    }
    section.about("Its arguments, which every user of this host can see");
    let arguments = section.list("args", ARGUMENTS_MAX, "strings");
    section.about("A name for the set of VMs that the program sees, equal on all instances");
    let account = section.required::<String>("account", "\"project/region\"");
    let is_invalid = |text: &&String| {
        text.is_empty() || text.len() > ACCOUNT_BYTES_MAX || text.contains(char::is_control)
    };
    if let Some(account) = account.as_ref().filter(is_invalid) {
        let fix = format!("write one line of 1 to {ACCOUNT_BYTES_MAX} bytes");
        section.refuse("account", account, "invalid account name", &fix);
    }
    section.about("How long `get` may still miss a new VM");
    let visibility_ms = section.duration_ms("visibility_ms", 60_000, 0..=3_600_000);
    section.about("Interval between `list` calls");
    let list_interval_ms = section.duration_ms("list_interval_ms", 60_000, 100..=3_600_000);
    Some(Box::new(Command {
        program: Program { path: path?, arguments, directory: "/".into() },
        account: account?,
        polling: reconcile::Settings { visibility_ms, list_interval_ms },
    }))
}

impl DriverSettings for Command {
    fn open(&self, context: &Context) -> Result<Arc<dyn Driver>, ProviderError> {
        let path = &self.program.path;
        let reason = match rustix::fs::access(path, Access::EXEC_OK) {
            Ok(()) if path.is_file() => {
                if let Some(problem) = program::script_problem(path) {
                    return Err(invalid(format!("cannot run {}: {problem}", path.display())));
                }
                let mut driver = self.clone();
                driver.program.directory.clone_from(&context.directory);
                return Ok(Arc::new(driver));
            }
            Ok(()) => "not a file".into(),
            Err(error) => error.to_string(),
        };
        let path = path.display();
        Err(invalid(format!("cannot run {path}: {reason}; set command.program to an executable")))
    }

    fn runs_machines_here(&self) -> bool {
        false
    }

    fn pool_tables(&self) -> Option<Vec<&str>> {
        None
    }

    fn polling(&self) -> reconcile::Settings {
        self.polling
    }
}

impl Command {
    /// Runs the program for one request. An error that the program reports takes precedence over
    /// its exit status.
    async fn call<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<T, ProviderError> {
        let output = self.program.run(&request.to_json()).await?;
        let call_error = |reason: &str| {
            let program = self.program.path.display();
            let call_name = request.name();
            transient(format!(
                "{program} failed in `{call_name}`: {reason}{}",
                output.stderr_note()
            ))
        };
        match (protocol::parse(&output.stdout), output.failure()) {
            (Ok(Err(error)), _) => Err(error),
            (_, Some(failure)) => Err(call_error(&failure)),
            (Ok(Ok(result)), None) => Ok(result),
            (Err(reason), None) => Err(call_error(&format!("invalid response: {reason}"))),
        }
    }
}

#[tonic::async_trait]
impl Driver for Command {
    fn account(&self) -> String {
        self.account.clone()
    }

    async fn describe(&self, shape: &str) -> Result<Resources, ProviderError> {
        self.call::<Described>(Request::Describe(shape)).await?.into_resources(shape)
    }

    async fn create(&self, vm: &NewVm) -> Result<(), ProviderError> {
        self.call(Request::Create(vm)).await.map(|Done {}| ())
    }

    async fn get(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        self.call(Request::Get(key)).await.map(State::into_state)
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        self.call(Request::List(cluster)).await.map(Listed::into_vms)
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.call(Request::Delete(key)).await.map(|Done {}| ())
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        self.call(Request::Reboot(key)).await.map(|Done {}| ())
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        self.call(Request::BootLog(key)).await.map(|BootLog { text }| text)
    }
}
