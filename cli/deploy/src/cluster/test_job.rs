//! Runs test jobs: a plain one, which every released version can submit, or the readiness check.

use super::{Admin, Job, Node, login_commands, parse_json};
use crate::shell;
use crate::ssh::RemoteError;
use serde::Deserialize;
use yard_present::json::Readiness;

/// How long the job may wait for its nodes, in seconds.
const QUEUE_WAIT_SECONDS: &str = "10";

/// The result of a test job.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TestResult {
    Passed,
    /// The job was refused or stayed queued, or its result could not be read, for this reason.
    /// That says nothing about its nodes.
    NotRun(String),
    /// The job has started and has not succeeded, for this reason.
    Failed(String),
}

impl Admin<'_> {
    /// Runs `yard doctor --deep` as the administrator `user`.
    pub(crate) fn check_readiness(&self, user: &str) -> Result<Readiness, RemoteError> {
        #[derive(Deserialize)]
        struct Findings {
            readiness: Readiness,
        }
        // The exit code is 1 if there is a finding.
        let command = "XDG_CACHE_HOME=\"$work\" yard doctor --deep -o json || [ $? = 1 ]";
        let script = format!("set -e\n{}{command}", login_commands(Some(user)));
        Ok(parse_json::<Findings>(&self.connection.query(&script)?)?.readiness)
    }

    /// Runs a plain job of the administrator `user` on a node.
    pub(crate) fn run_test_job(&self, user: &str, node: &Node) -> TestResult {
        let call = shell::join([
            "test_job",
            QUEUE_WAIT_SECONDS,
            &format!("--pool={}", node.pool),
            &format!("--set=place.only_nodes={}", serde_json::json!([node.name])),
        ]);
        let login = login_commands(Some(user));
        let script = format!("set -e\n{login}{}{call}", include_str!("test_job.sh"));
        let output = match self.connection.query(&script) {
            Ok(output) => output,
            Err(error) => return TestResult::NotRun(error.0),
        };
        let (json, explanation) = output.split_once("\n----\n").unwrap_or((&output, ""));
        match parse_json::<Job>(json) {
            Ok(job) if job.state == "Succeeded" => TestResult::Passed,
            Ok(job) if job.attempt == 0 => TestResult::NotRun(explanation.trim().into()),
            Ok(_) => TestResult::Failed(explanation.trim().into()),
            Err(error) => TestResult::NotRun(error.0),
        }
    }
}
