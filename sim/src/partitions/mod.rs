//! A small, fast simulation of only network partitions and coordinator outages: `yard-sim cuts`. It
//! tests the real leases, arbiters and failure detector, in fleets of up to thirty nodes whose jobs
//! never finish. Each seed is one run. The subcommand's output and the rule names call a partition
//! a "cut", and a run a "trial".
//!
//! The full simulator needs a thousand times as long to simulate a partition, and rarely has an
//! outage immediately after a partition. This simulation has no Raft: there is a single state,
//! which can change while a majority of the coordinators is up.
//!
//! | rule | what must hold |
//! |---|---|
//! | `strict_partition` | `strict` ranks are dead when their node is marked `Lost` |
//! | `fenced_partition` | `fenced` ranks are dead one fence time after their node became `Lost` |
//! | `outage` | `fenced` ranks survive if coordinators stop, or are partitioned from all nodes |
//! | `lone_cut` | a single partitioned node is soon `Lost`, and kills its ranks in time |

mod cluster;
mod faults;
mod node;
mod partition_run;

use crate::invariants::Violation;
use partition_run::PartitionRun;

/// The names of the rules.
pub const RULES: [&str; 4] = ["strict_partition", "fenced_partition", "outage", "lone_cut"];

/// Totals over all runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunTotals {
    pub run_count: u64,
    /// Partitions that kept a node with `strict` ranks from renewing its lease.
    pub strict_partition_count: u64,
    /// Partitions that kept a node with `fenced` ranks from renewing its lease.
    pub fenced_partition_count: u64,
    /// Outages of a majority of the coordinators.
    pub outage_count: u64,
    pub lost_node_count: u64,
    /// The longest time that `fenced` ranks kept running after their node was marked `Lost`. A job
    /// may request a longer lease than its node's, which lets its ranks run that much longer. That
    /// extra time is not counted.
    pub overlap_ms_max: u64,
}

/// Runs seeds from 1 on, until `strict` and `fenced` ranks have each been through `partition_count`
/// partitions.
///
/// # Errors
/// The first violation of a rule, with its seed.
pub fn run(partition_count: u64) -> Result<RunTotals, (u64, Violation)> {
    let mut totals = RunTotals::default();
    while totals.strict_partition_count.min(totals.fenced_partition_count) < partition_count {
        totals.run_count += 1;
        let seed = totals.run_count;
        PartitionRun::new(seed, &mut totals).run().map_err(|violation| (seed, violation))?;
    }
    Ok(totals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_violate_no_rule_and_cover_outages_losses_and_overlaps() {
        let totals = run(40).unwrap();
        assert!(totals.outage_count > 0 && totals.lost_node_count > 0, "{totals:?}");
        assert!(totals.overlap_ms_max > 0, "{totals:?}");
    }
}
