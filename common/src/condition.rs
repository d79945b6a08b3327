//! Health conditions: the problems that a node or one of its GPUs can have, and the work that each
//! problem blocks.
//!
//! An agent reports a condition when it appears or clears, never periodically.

use minicbor::{Decode, Encode};
use std::fmt;

/// The kind of a health condition. The set is closed. Users see [`ConditionKind::name`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum ConditionKind {
    /// A GPU that was present after boot is no longer listed.
    #[n(0)]
    GpuMissing,
    /// The driver does not respond to queries about a GPU.
    #[n(1)]
    GpuUnresponsive,
    /// The driver reported an error code (an NVIDIA XID) after which the GPU must not be used.
    #[n(2)]
    GpuFault,
    /// A GPU has uncorrectable memory errors. This alone blocks nothing: the XIDs that the driver
    /// reports determine whether the GPU may still be used.
    #[n(3)]
    GpuMemoryErrors,
    /// A GPU needs a reset to remap faulty memory.
    #[n(4)]
    GpuResetDue,
    /// A process that belongs to no job uses a GPU.
    #[n(5)]
    GpuForeignProcess,
    /// A GPU's memory is in use, but no process owns it.
    #[n(6)]
    GpuMemoryLeaked,
    /// A GPU is throttled by heat or power, or has too few PCIe lanes.
    #[n(7)]
    GpuSlow,
    /// The GPU driver is broken or unresponsive.
    #[n(8)]
    DriverFailed,
    /// The disk with the jobs' files is nearly full.
    #[n(9)]
    DiskPressure,
    /// The node fails the custom health check that its operator configured.
    #[n(10)]
    CheckFailed,
    /// The node's clock differs from the coordinator's.
    #[n(11)]
    ClockSkew,
    /// The pool's setup script is running on the node, has failed, or is not allowed.
    #[n(12)]
    Setup,
    /// A mount that the node's pool requires is missing.
    #[n(13)]
    NotMounted,
    /// A path that a job needed is missing on this node, but exists on others.
    #[n(14)]
    MissingPath,
    /// Leftover job files cannot be deleted. This condition is informational: the agent sends it in
    /// the node's status details, which do not go through Raft.
    #[n(15)]
    CleanupFailed,
    /// A volume is unresponsive or denies access on this node. This condition is informational,
    /// like `CleanupFailed`: the scheduler already uses the node's capabilities to place the jobs
    /// that need the volume elsewhere.
    #[n(16)]
    VolumeUnavailable,
    /// An RDMA link that was up is down, and no other link replaces it.
    #[n(17)]
    LinkDown,
    /// An RDMA link keeps going down, and no other link replaces it.
    #[n(18)]
    LinkFlapping,
    /// A link runs below its earlier rate, or below that of identical ports.
    #[n(19)]
    LinkSlow,
    /// An Ethernet link without RDMA, or one member of a bond, is down or keeps going down.
    #[n(20)]
    LinkDegraded,
    /// The operator's burn-in test is due or running.
    #[n(21)]
    BurnIn,
    /// The node has failed the burn-in test.
    #[n(22)]
    BurnInFailed,
    /// The node sends heartbeats, but its control stream is refused or keeps breaking, so it cannot
    /// receive jobs or serve logs. The leader detects this, not the agent.
    #[n(23)]
    ControlStream,
}

/// The new work that a condition blocks. In the public API, this type is named `Bars`, from the
/// verb "to bar".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BlockScope {
    /// No work: the condition only informs operators.
    Nothing,
    /// New work on the affected GPU. The node's other GPUs remain usable.
    Gpu,
    /// All new work on the node.
    Node,
}

impl ConditionKind {
    /// All kinds, in the order of their CBOR indexes.
    pub const ALL: [ConditionKind; 24] = [
        ConditionKind::GpuMissing,
        ConditionKind::GpuUnresponsive,
        ConditionKind::GpuFault,
        ConditionKind::GpuMemoryErrors,
        ConditionKind::GpuResetDue,
        ConditionKind::GpuForeignProcess,
        ConditionKind::GpuMemoryLeaked,
        ConditionKind::GpuSlow,
        ConditionKind::DriverFailed,
        ConditionKind::DiskPressure,
        ConditionKind::CheckFailed,
        ConditionKind::ClockSkew,
        ConditionKind::Setup,
        ConditionKind::NotMounted,
        ConditionKind::MissingPath,
        ConditionKind::CleanupFailed,
        ConditionKind::VolumeUnavailable,
        ConditionKind::LinkDown,
        ConditionKind::LinkFlapping,
        ConditionKind::LinkSlow,
        ConditionKind::LinkDegraded,
        ConditionKind::BurnIn,
        ConditionKind::BurnInFailed,
        ConditionKind::ControlStream,
    ];

    /// The name that users see. These names are released, and must not change.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ConditionKind::GpuMissing => "GpuGone",
            ConditionKind::GpuUnresponsive => "GpuUnresponsive",
            ConditionKind::GpuFault => "GpuFault",
            ConditionKind::GpuMemoryErrors => "GpuMemory",
            ConditionKind::GpuResetDue => "GpuResetDue",
            ConditionKind::GpuForeignProcess => "GpuForeign",
            ConditionKind::GpuMemoryLeaked => "GpuDirty",
            ConditionKind::GpuSlow => "GpuSlow",
            ConditionKind::DriverFailed => "Driver",
            ConditionKind::DiskPressure => "DiskPressure",
            ConditionKind::CheckFailed => "CheckFailed",
            ConditionKind::ClockSkew => "ClockOff",
            ConditionKind::Setup => "Setup",
            ConditionKind::NotMounted => "NotMounted",
            ConditionKind::MissingPath => "Missing",
            ConditionKind::CleanupFailed => "Litter",
            ConditionKind::VolumeUnavailable => "Volume",
            ConditionKind::LinkDown => "LinkDown",
            ConditionKind::LinkFlapping => "LinkFlapping",
            ConditionKind::LinkSlow => "LinkSlow",
            ConditionKind::LinkDegraded => "LinkDegraded",
            ConditionKind::BurnIn => "BurnIn",
            ConditionKind::BurnInFailed => "BurnInFailed",
            ConditionKind::ControlStream => "ControlStream",
        }
    }

    /// The new work that the condition blocks. Running work continues.
    #[must_use]
    pub fn block_scope(self) -> BlockScope {
        match self {
            ConditionKind::GpuMissing
            | ConditionKind::GpuUnresponsive
            | ConditionKind::GpuFault
            | ConditionKind::GpuForeignProcess
            | ConditionKind::GpuMemoryLeaked => BlockScope::Gpu,
            ConditionKind::GpuMemoryErrors
            | ConditionKind::GpuResetDue
            | ConditionKind::GpuSlow
            | ConditionKind::LinkSlow
            | ConditionKind::LinkDegraded
            // Without the driver, the node has no GPU to allocate, and CPU-only jobs can still run.
            | ConditionKind::DriverFailed
            | ConditionKind::ClockSkew
            | ConditionKind::CleanupFailed
            // Path checks and capabilities already exclude the jobs that need the path or volume.
            | ConditionKind::MissingPath
            | ConditionKind::VolumeUnavailable => BlockScope::Nothing,
            ConditionKind::DiskPressure
            | ConditionKind::CheckFailed
            | ConditionKind::Setup
            | ConditionKind::NotMounted
            | ConditionKind::LinkDown
            | ConditionKind::LinkFlapping
            | ConditionKind::BurnIn
            | ConditionKind::BurnInFailed
            | ConditionKind::ControlStream => BlockScope::Node,
        }
    }

    /// Whether the condition counts as a hardware incident of the node: a GPU has failed, or a link
    /// is down or impaired. Memory errors and throttling alone do not count, since such a GPU may
    /// still be usable.
    #[must_use]
    pub fn is_hardware_fault(self) -> bool {
        match self {
            ConditionKind::GpuMissing
            | ConditionKind::GpuUnresponsive
            | ConditionKind::GpuFault
            | ConditionKind::LinkDown
            | ConditionKind::LinkFlapping
            | ConditionKind::LinkSlow
            | ConditionKind::LinkDegraded => true,
            ConditionKind::GpuMemoryErrors
            | ConditionKind::GpuResetDue
            | ConditionKind::GpuForeignProcess
            | ConditionKind::GpuMemoryLeaked
            | ConditionKind::GpuSlow
            | ConditionKind::DriverFailed
            | ConditionKind::DiskPressure
            | ConditionKind::CheckFailed
            | ConditionKind::ClockSkew
            | ConditionKind::Setup
            | ConditionKind::NotMounted
            | ConditionKind::MissingPath
            | ConditionKind::CleanupFailed
            | ConditionKind::VolumeUnavailable
            | ConditionKind::BurnIn
            | ConditionKind::BurnInFailed
            | ConditionKind::ControlStream => false,
        }
    }
}

impl fmt::Display for ConditionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Prints the released name, so that logs match the documentation.
impl fmt::Debug for ConditionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_kinds_is_complete_and_ordered() {
        for (index, kind) in ConditionKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, index, "{kind}");
        }
        let encoded_next_index = minicbor::to_vec(ConditionKind::ALL.len() as u32).unwrap();
        assert!(
            minicbor::decode::<ConditionKind>(&encoded_next_index).is_err(),
            "a kind is not in the list"
        );
    }

    #[test]
    fn only_gpu_conditions_block_a_gpu() {
        for kind in
            ConditionKind::ALL.into_iter().filter(|kind| kind.block_scope() == BlockScope::Gpu)
        {
            assert!(kind.to_string().starts_with("Gpu"), "{kind}");
        }
    }
}
