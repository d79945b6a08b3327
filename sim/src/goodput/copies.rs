//! How long the copies and the restore of a managed checkpoint take, and how much they slow down
//! the training.

use clap::{Args, value_parser};

/// The CPU time per GB, in milliseconds, near the higher values in docs/benchmarks/recovery.md.
/// The first includes the capture, and each includes both ends of the transfer.
const SAFE_CPU_MS_PER_GB: u64 = 6_000;
const RESTORE_CPU_MS_PER_GB: u64 = 3_900;
/// One GB takes this many milliseconds at 1 Gbit/s.
const MS_PER_GB_AT_1_GBIT: u64 = 8_000;

/// The size of the checkpoint, and the hardware of a node.
#[derive(Clone, Debug, Args)]
pub(super) struct CopyOptions {
    /// Size of a managed checkpoint in GB, on all nodes together. With 0, copies take no time.
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u64).range(..=100_000))]
    checkpoint_gb: u64,
    /// Let each node restore only its own part, as with `checkpoint.restore: own`.
    #[arg(long)]
    restore_own: bool,
    /// Rate in Gbit/s that a node's network and its disk both sustain.
    #[arg(long, default_value_t = 25, value_parser = value_parser!(u64).range(1..=3_200))]
    link_gbit: u64,
    /// Number of cores of a node. The training loses the share of them that copies use.
    #[arg(long, default_value_t = 96, value_parser = value_parser!(u64).range(1..=1_024))]
    cores: u64,
}

/// The delays that one checkpoint causes, in milliseconds.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CopyTiming {
    /// From the end of a save until the checkpoint is safe: a capture, and then a transfer.
    pub(super) until_safe_ms: u64,
    /// The training time that is lost to the CPU use of the replica and of the durable copy.
    pub(super) slowdown_ms: u64,
    /// The restore on a new node, for which the whole gang waits.
    pub(super) restore_ms: u64,
}

impl CopyOptions {
    pub(super) fn timing(&self, node_count: u32) -> CopyTiming {
        let per_node = |ms_per_gb: u64| self.checkpoint_gb * ms_per_gb / u64::from(node_count);
        let link_ms_per_gb = MS_PER_GB_AT_1_GBIT / self.link_gbit;
        let restore_ms_per_gb = link_ms_per_gb.max(RESTORE_CPU_MS_PER_GB / self.cores);
        CopyTiming {
            until_safe_ms: per_node((2 * link_ms_per_gb).max(SAFE_CPU_MS_PER_GB / self.cores)),
            slowdown_ms: per_node(SAFE_CPU_MS_PER_GB + RESTORE_CPU_MS_PER_GB) / self.cores,
            restore_ms: if self.restore_own {
                per_node(restore_ms_per_gb)
            } else {
                self.checkpoint_gb * restore_ms_per_gb
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_moves_the_whole_checkpoint_unless_each_node_restores_its_own_part() {
        let all =
            CopyOptions { checkpoint_gb: 1_000, restore_own: false, link_gbit: 25, cores: 96 };
        assert_eq!([all.timing(16).until_safe_ms, all.timing(16).restore_ms], [40_000, 320_000]);
        assert_eq!(CopyOptions { restore_own: true, ..all }.timing(16).restore_ms, 20_000);
    }
}
