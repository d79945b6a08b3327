//! Cuts and outages alone, by the hundred thousand: leases, arbiters and the failure detector of
//! the core, in fleets of up to thirty nodes whose work never ends by itself.
//!
//! A whole cluster takes a thousand times as long for one cut, and seldom meets an outage right
//! after one. Here there is no Raft: one state, which changes when a leader reaches a majority.
//!
//! | rule | what must hold |
//! |---|---|
//! | `strict_cut` | `strict` ranks are dead when their node is lost |
//! | `fenced_cut` | `fenced` ranks are dead a fence later |
//! | `outage` | no `fenced` rank is lost since all nodes lose the coordinators |
//! | `lone_cut` | a node that is cut off alone is lost soon, and ends its ranks within the fence |

mod cluster;
mod faults;
mod node;
mod trial;

use crate::invariants::Violation;
use trial::Trial;

/// The names of the rules.
pub const RULES: [&str; 4] = ["strict_cut", "fenced_cut", "outage", "lone_cut"];

/// What trials have met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub trials: u64,
    /// Cuts that took a machine with `strict` ranks from the coordinators.
    pub strict_cuts: u64,
    /// The same with `fenced` ones.
    pub fenced_cuts: u64,
    pub outages: u64,
    pub nodes_lost: u64,
    /// The longest time that `fenced` ranks ran on after the loss of their node, less what their
    /// job added to the lease.
    pub overlap_ms_max: u64,
}

/// Runs the trials from seed 1 on until each class has met so many cuts.
///
/// # Errors
/// The first rule that is broken, with its seed.
pub fn run(cuts: u64) -> Result<Counts, (u64, Violation)> {
    let mut counts = Counts::default();
    while counts.strict_cuts.min(counts.fenced_cuts) < cuts {
        counts.trials += 1;
        let seed = counts.trials;
        Trial::new(seed, &mut counts).run().map_err(|violation| (seed, violation))?;
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_cuts_break_no_rule_and_meet_what_is_feared() {
        let counts = run(40).unwrap();
        assert!(counts.outages > 0 && counts.nodes_lost > 0, "{counts:?}");
        assert!(counts.overlap_ms_max > 0, "{counts:?}");
    }
}
