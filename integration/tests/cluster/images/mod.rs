//! Jobs in container images, from a real registry and from files.

mod accounts;
mod adoption;
mod contents;
mod credentials;
mod environment;
mod nodes;
mod operator;
mod pull;
mod spares;
mod tokens;

use crate::world::registry::Registry;
use crate::world::yard::{CommandResult, YardCommand};
use crate::world::{Cluster, Home, SMALL_JOB, await_true};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The name of the secret that holds the registry credentials.
const REGISTRY_SECRET: &str = "hub";
/// The failure cause for an image problem that is the user's fault.
pub(crate) const USER_FAULT_CAUSE: &str = "PrepareFailed(ImageRefused)";
/// The failure cause for an image problem that is the cluster's fault.
pub(crate) const CLUSTER_FAULT_CAUSE: &str = "PrepareFailed(Image)";

/// Runs small jobs as the user of a [`Home`], without retries and with `/bin/sh` as their shell.
/// Each job is given as `fields`, which are lines of its job file, and a `script`.
#[derive(Clone, Copy)]
pub(crate) struct JobRunner<'a>(pub(crate) &'a Home);

impl JobRunner<'_> {
    /// Writes the job file, and returns the `yard` command that runs or submits it.
    fn job_command(self, subcommand: &str, fields: &str, script: &str) -> YardCommand {
        let command = Value::from(script);
        let job_yaml = format!("shell: [/bin/sh, -c]\nretry: none\ncommand: {command}\n{fields}\n");
        fs::write(self.0.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
        self.0.yard(&[&[subcommand, "job.yaml"][..], &SMALL_JOB].concat())
    }

    /// Runs a job, asserts that it succeeds, and returns its stdout.
    pub(crate) fn run(self, fields: &str, script: &str) -> String {
        self.job_command("run", fields, script).run_ok().stdout
    }

    /// Submits a job, and returns its id.
    pub(crate) fn submit(self, fields: &str, script: &str) -> String {
        self.job_command("submit", fields, script).run_ok().stdout.trim().to_string()
    }

    fn wait(self, job: &str) -> CommandResult {
        self.0.yard(&["wait", job]).run()
    }

    fn show_json(self, job: &str) -> Value {
        self.0.yard(&["show", job, "-o", "json"]).run_ok().json()
    }

    /// Waits for a job, asserts that it succeeded, and returns its stdout.
    pub(crate) fn await_success(self, job: &str) -> String {
        let wait_result = self.wait(job);
        let logs = self.0.yard(&["logs", job]).run();
        assert_eq!(wait_result.exit_code, 0, "{wait_result}\n{logs}\n{}", self.prepare_log(job));
        logs.stdout
    }

    /// The log of the job's prepare steps.
    fn prepare_log(self, job: &str) -> String {
        self.0.yard(&["logs", job, "--prepare"]).run().stderr
    }

    /// Asserts that the job fails with `cause`, and that the prepare log is one line that contains
    /// `message`. The failure must be blamed on the user if and only if `cause` is
    /// [`USER_FAULT_CAUSE`].
    pub(crate) fn assert_fails(self, job: &str, cause: &str, message: &str) {
        let wait_result = self.wait(job);
        let job_json = self.show_json(job);
        let prepare_log = self.prepare_log(job);
        assert_eq!(job_json["cause"]["text"], cause, "{wait_result}\n{prepare_log}");
        let fault = job_json["cause"]["fault"].as_str().unwrap_or_default().to_lowercase();
        assert_eq!(fault == "user", cause == USER_FAULT_CAUSE, "{job_json}");
        assert!(
            prepare_log.lines().count() == 1 && prepare_log.contains(message),
            "{message:?}: {prepare_log}"
        );
    }

    /// Stores the registry's credentials in the secret that [`private_image_field`] refers to.
    pub(crate) fn store_credentials(self, registry: &Registry) {
        self.0
            .yard(&["secret", "set", "--workspace=default", REGISTRY_SECRET])
            .input(&registry.credentials())
            .run_ok();
    }

    /// Makes the user's later jobs run as this Unix account.
    fn set_unix_account(self, account: &str) {
        let user = self.0.yard(&["user", "show", "-o", "json"]).run_ok().json();
        let user = user["name"].as_str().expect("the user has a name");
        self.0.yard(&["user", "set", user, "--unix", account]).run_ok();
    }
}

/// A job's `image` field for an image that needs the registry credentials.
pub(crate) fn private_image_field(reference: &str) -> String {
    private_image_field_with(reference, "")
}

/// Like [`private_image_field`], with an additional `key: value` option.
fn private_image_field_with(reference: &str, option: &str) -> String {
    format!("image: {{ref: '{reference}', login: {REGISTRY_SECRET}, {option}}}")
}

/// Starts a registry, and a one-node cluster that trusts it and has its credentials in a secret.
fn start_with_registry() -> (Cluster, Registry) {
    let cluster = Cluster::start(1);
    let mut registry = Registry::new("127.0.0.1");
    registry.start();
    reconfigure_agent(&cluster, |settings| settings + &registry.trust_settings());
    JobRunner(&cluster.home).store_credentials(&registry);
    (cluster, registry)
}

/// Restarts the agent of `n1`, after passing its settings through `edit`.
fn reconfigure_agent(cluster: &Cluster, edit: impl FnOnce(String) -> String) {
    let file = cluster.dev_path("n1.toml");
    let settings = fs::read_to_string(&file).expect("the configuration file exists");
    fs::write(&file, edit(settings)).expect("a file can be written");
    cluster.kill("n1");
    cluster.start_stopped_daemons();
    await_true("the new agent answers", || {
        cluster.yard(&["image", "ls", "--node", "n1"]).run().exit_code == 0
    });
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the mode can be changed");
}

/// The paths in a directory, or none if the directory does not exist.
pub(crate) fn directory_entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
