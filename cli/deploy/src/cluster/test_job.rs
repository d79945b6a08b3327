//! Runs a small job, to show that nodes work.

use super::{Admin, Job, Node, login_commands, parse_json};
use crate::shell;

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
    /// Runs one job of the administrator `user` on all `nodes`, which are in one pool.
    pub(crate) fn run_test_job(&self, user: &str, nodes: &[&Node]) -> TestResult {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let call = shell::join([
            "test_job",
            QUEUE_WAIT_SECONDS,
            &format!("--pool={}", nodes[0].pool),
            &format!("--nodes={}", nodes.len()),
            &format!("--set=place.only_nodes={}", serde_json::json!(names)),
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
