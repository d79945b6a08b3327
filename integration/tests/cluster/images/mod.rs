//! Jobs in container images, from a real registry and from files.

mod accounts;
mod adoption;
mod contents;
mod credentials;
mod inside;
mod nodes;
mod operator;
mod pull;
mod tokens;

use crate::world::registry::Registry;
use crate::world::yard::{Ran, Yard};
use crate::world::{Cluster, Home, SMALL, await_true};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The name of the secret that holds the registry credentials.
const SECRET: &str = "hub";
/// The failure cause for an image problem that is the user's fault.
pub(crate) const REFUSED: &str = "PrepareFailed(ImageRefused)";
/// The failure cause for an image problem that is the cluster's fault.
pub(crate) const FAILED: &str = "PrepareFailed(Image)";

/// Runs small jobs as the user of a [`Home`], without retries and with `/bin/sh` as their shell.
/// Each job is given as `fields`, which are lines of its job file, and a `script`.
#[derive(Clone, Copy)]
pub(crate) struct Jobs<'a>(pub(crate) &'a Home);

impl Jobs<'_> {
    /// Writes the job file, and returns the `yard` command that runs or submits it.
    fn yard(self, subcommand: &str, fields: &str, script: &str) -> Yard {
        let command = Value::from(script);
        let file = format!("shell: [/bin/sh, -c]\nretry: none\ncommand: {command}\n{fields}\n");
        fs::write(self.0.work().join("job.yaml"), file).expect("a file can be written");
        self.0.yard(&[&[subcommand, "job.yaml"][..], &SMALL].concat())
    }

    /// Runs a job, asserts that it succeeds, and returns its stdout.
    pub(crate) fn output(self, fields: &str, script: &str) -> String {
        self.yard("run", fields, script).ok().out
    }

    /// Submits a job, and returns its id.
    pub(crate) fn submit(self, fields: &str, script: &str) -> String {
        self.yard("submit", fields, script).ok().out.trim().to_string()
    }

    fn wait(self, job: &str) -> Ran {
        self.0.yard(&["wait", job]).run()
    }

    fn show(self, job: &str) -> Value {
        self.0.yard(&["show", job, "-o", "json"]).ok().json()
    }

    /// Waits for a job, asserts that it succeeded, and returns its stdout.
    pub(crate) fn end(self, job: &str) -> String {
        let wait_result = self.wait(job);
        let logs = self.0.yard(&["logs", job]).run();
        assert_eq!(wait_result.code, 0, "{wait_result}\n{logs}\n{}", self.notes(job));
        logs.out
    }

    /// The log of the job's prepare steps.
    fn notes(self, job: &str) -> String {
        self.0.yard(&["logs", job, "--prepare"]).run().err
    }

    /// Asserts that the job fails with `cause` and the matching fault, and that its prepare log is
    /// one line that contains `message`.
    pub(crate) fn fails(self, job: &str, cause: &str, message: &str) {
        let wait_result = self.wait(job);
        let job_json = self.show(job);
        let prepare_log = self.notes(job);
        assert_eq!(job_json["cause"]["text"], cause, "{wait_result}\n{prepare_log}");
        let fault = job_json["cause"]["fault"].as_str().unwrap_or_default().to_lowercase();
        assert_eq!(fault == "user", cause == REFUSED, "{job_json}");
        assert!(
            prepare_log.lines().count() == 1 && prepare_log.contains(message),
            "{message:?}: {prepare_log}"
        );
    }

    /// Stores the registry's credentials in the secret that [`private_image_field`] refers to.
    pub(crate) fn log_in(self, registry: &Registry) {
        self.0.yard(&["secret", "set", SECRET]).input(&registry.login()).ok();
    }

    /// Makes the user's later jobs run as this Unix account.
    fn run_as(self, account: &str) {
        let user = self.0.yard(&["user", "show", "-o", "json"]).ok().json();
        let user = user["name"].as_str().expect("the user has a name");
        self.0.yard(&["user", "set", user, "--unix", account]).ok();
    }
}

/// A job's `image` field for an image that needs the registry credentials.
pub(crate) fn private(reference: &str) -> String {
    private_with(reference, "")
}

/// The same field, with an additional `key: value` option.
fn private_with(reference: &str, option: &str) -> String {
    format!("image: {{ref: '{reference}', login: {SECRET}, {option}}}")
}

/// Starts a registry, and a one-node cluster that trusts it and has its credentials in a secret.
fn with_registry() -> (Cluster, Registry) {
    let cluster = Cluster::start(1);
    let mut registry = Registry::at("127.0.0.1");
    registry.start();
    configure(&cluster, |settings| settings + &registry.trust());
    Jobs(&cluster.home).log_in(&registry);
    (cluster, registry)
}

/// Restarts the agent of `n1`, after passing its settings through `edit`.
fn configure(cluster: &Cluster, edit: impl FnOnce(String) -> String) {
    let file = cluster.dev("n1.toml");
    let settings = fs::read_to_string(&file).expect("the configuration file exists");
    fs::write(&file, edit(settings)).expect("a file can be written");
    cluster.kill("n1");
    cluster.start_again();
    await_true("the new agent answers", || {
        cluster.yard(&["image", "ls", "--node", "n1"]).run().code == 0
    });
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("the mode can be changed");
}

/// The paths in a directory, or none if the directory does not exist.
pub(crate) fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
