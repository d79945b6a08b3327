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

/// The secret that has the login of the registry.
const SECRET: &str = "hub";
/// The causes of an image that is the job's fault, and of one that is not.
pub(crate) const REFUSED: &str = "PrepareFailed(ImageRefused)";
pub(crate) const FAILED: &str = "PrepareFailed(Image)";

/// The user of a home, with small jobs that are tried once and have the shell of BusyBox. Each is
/// made of lines of a job file and a script.
#[derive(Clone, Copy)]
pub(crate) struct Jobs<'a>(pub(crate) &'a Home);

impl Jobs<'_> {
    fn yard(self, verb: &str, fields: &str, script: &str) -> Yard {
        let command = Value::from(script);
        let file = format!("shell: [/bin/sh, -c]\nretry: none\ncommand: {command}\n{fields}\n");
        fs::write(self.0.work().join("job.yaml"), file).expect("a file can be written");
        self.0.yard(&[&[verb, "job.yaml"][..], &SMALL].concat())
    }

    /// What one prints, which must succeed.
    pub(crate) fn output(self, fields: &str, script: &str) -> String {
        self.yard("run", fields, script).ok().out
    }

    pub(crate) fn submit(self, fields: &str, script: &str) -> String {
        self.yard("submit", fields, script).ok().out.trim().to_string()
    }

    fn wait(self, job: &str) -> Ran {
        self.0.yard(&["wait", job]).run()
    }

    fn show(self, job: &str) -> Value {
        self.0.yard(&["show", job, "-o", "json"]).ok().json()
    }

    /// What one has printed that must succeed.
    pub(crate) fn end(self, job: &str) -> String {
        let ended = self.wait(job);
        let logs = self.0.yard(&["logs", job]).run();
        assert_eq!(ended.code, 0, "{ended}\n{logs}\n{}", self.notes(job));
        logs.out
    }

    /// What was said before its ranks started.
    fn notes(self, job: &str) -> String {
        self.0.yard(&["logs", job, "--prepare"]).run().err
    }

    /// It ends with this cause, and with one line that has these words.
    pub(crate) fn fails(self, job: &str, cause: &str, words: &str) {
        let ended = self.wait(job);
        let shown = self.show(job);
        let notes = self.notes(job);
        assert_eq!(shown["cause"]["text"], cause, "{ended}\n{notes}");
        let fault = shown["cause"]["fault"].as_str().unwrap_or_default().to_lowercase();
        assert_eq!(fault == "user", cause == REFUSED, "{shown}");
        assert!(notes.lines().count() == 1 && notes.contains(words), "{words:?}: {notes}");
    }

    /// Sets the secret of [`private`].
    pub(crate) fn log_in(self, registry: &Registry) {
        self.0.yard(&["secret", "set", SECRET]).input(&registry.login()).ok();
    }

    /// From now on they run as this account.
    fn run_as(self, account: &str) {
        let user = self.0.yard(&["user", "show", "-o", "json"]).ok().json();
        let user = user["name"].as_str().expect("it has a name");
        self.0.yard(&["user", "set", user, "--unix", account]).ok();
    }
}

/// The field of a job for an image of the registry.
pub(crate) fn private(reference: &str) -> String {
    private_with(reference, "")
}

/// The same with a further part of that field.
fn private_with(reference: &str, part: &str) -> String {
    format!("image: {{ref: '{reference}', login: {SECRET}, {part}}}")
}

/// A cluster of one node that trusts a registry, and has its login as a secret.
fn with_registry() -> (Cluster, Registry) {
    let cluster = Cluster::start(1);
    let mut registry = Registry::at("127.0.0.1");
    registry.start();
    configure(&cluster, |settings| settings + &registry.trust());
    Jobs(&cluster.home).log_in(&registry);
    (cluster, registry)
}

/// Starts the agent of `n1` again with other settings.
fn configure(cluster: &Cluster, change: impl FnOnce(String) -> String) {
    let file = cluster.dev("n1.toml");
    let settings = fs::read_to_string(&file).expect("there are settings");
    fs::write(&file, change(settings)).expect("a file can be written");
    cluster.kill("n1");
    cluster.start_again();
    await_true("the new agent answers", || {
        cluster.yard(&["image", "ls", "--node", "n1"]).run().code == 0
    });
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is ours");
}

/// What is in a folder; nothing if there is none.
pub(crate) fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
