//! The result of the readiness check, which `yard doctor --deep` prints and `yard deploy` reads.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether training works on a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Readiness {
    /// Whether `failed` is empty, and `untested` has at most managed pools without a usable node.
    pub ready: bool,
    /// One line that names the checks that failed or did not run.
    pub summary: String,
    /// The number of nodes, without those VMs of managed pools that accept no jobs.
    pub node_count: u32,
    /// The checks that passed on at least one node.
    pub passed: Vec<PassedCheck>,
    /// The failures.
    pub failed: Vec<CheckProblem>,
    /// The checks that could not run.
    pub untested: Vec<CheckProblem>,
    /// The test jobs that could not be removed afterwards.
    pub leftover_job_ids: Vec<u64>,
}

/// A check, and how many nodes have passed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PassedCheck {
    /// `jobs`, `accounts`, `code`, `python`, `checkpoints`, `network` or `bucket`.
    pub check: String,
    /// The number of nodes.
    pub node_count: u32,
}

/// Why a check has failed, or could not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckProblem {
    /// The name of the check, as in `passed`; or `pools` for the VMs of managed pools.
    pub check: String,
    /// The affected nodes; empty if the problem is not specific to nodes.
    pub nodes: Vec<String>,
    /// The affected managed pools; empty unless `check` is `pools`.
    #[serde(default)]
    pub pools: Vec<String>,
    /// What is wrong.
    pub problem: String,
    /// What to do about it; may be empty.
    pub fix: String,
}
