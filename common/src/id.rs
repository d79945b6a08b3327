//! Typed ids and counters. A dense id is a small integer that is assigned in ascending order;
//! `State::apply` never reuses the ids of the objects that it creates.

use minicbor::{Decode, Encode};
use std::fmt;

/// A small integer id, assigned in ascending order, that can index a table.
pub trait DenseId: Copy + Ord + fmt::Display {
    /// The id as a position in a table.
    #[must_use]
    fn index(self) -> usize;

    /// The id of a position in a table.
    ///
    /// # Panics
    /// If the position does not fit the id's type; limits keep tables far below that.
    #[must_use]
    fn from_index(index: usize) -> Self;
}

/// Declares a dense integer id that displays as its number.
macro_rules! dense_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode,
        )]
        #[cbor(transparent)]
        pub struct $name(#[n(0)] pub $inner);

        impl DenseId for $name {
            fn index(self) -> usize {
                self.0 as usize
            }

            fn from_index(index: usize) -> Self {
                $name(<$inner>::try_from(index).expect("limits keep ids within their type"))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// The error for a text that is not a 128-bit id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not 32 lowercase hexadecimal digits")]
pub struct NotAnId;

/// Declares a 128-bit id that displays as 32 hexadecimal digits. Its fields are the high and the
/// low 64 bits.
macro_rules! wide_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        pub struct $name(#[n(0)] u64, #[n(1)] u64);

        impl $name {
            /// The id with this value.
            #[must_use]
            pub fn from_u128(value: u128) -> Self {
                $name((value >> 64) as u64, value as u64)
            }

            /// The value of the id.
            #[must_use]
            pub fn to_u128(self) -> u128 {
                u128::from(self.0) << 64 | u128::from(self.1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.to_u128())
            }
        }

        impl std::str::FromStr for $name {
            type Err = NotAnId;

            /// Parses exactly the displayed form, so that each id has only one text.
            fn from_str(text: &str) -> Result<Self, NotAnId> {
                let is_hex_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
                if text.len() != 32 || !text.bytes().all(is_hex_digit) {
                    return Err(NotAnId);
                }
                u128::from_str_radix(text, 16).map($name::from_u128).map_err(|_| NotAnId)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}

dense_id!(/// A job, as users see it: `812`.
    JobId(u64));
dense_id!(/// A machine with an agent. A machine that joins again gets a new id.
    NodeId(u32));
dense_id!(/// A VM that a managed pool has ordered.
    MachineId(u64));
dense_id!(/// A pool: a named set of nodes.
    PoolId(u32));
dense_id!(/// A queue of pending jobs.
    QueueId(u32));
dense_id!(/// A workspace: the tenant that owns jobs.
    WorkspaceId(u32));
dense_id!(/// A named group of jobs in a workspace.
    ExperimentId(u32));
dense_id!(/// An authenticated user or service.
    PrincipalId(u32));
dense_id!(/// Resources held by one attempt, or by the attempts of one chain in turn.
    AllocationId(u64));
dense_id!(/// A coordinator. The id is never reused after its removal.
    MemberId(u64));
dense_id!(/// The interned resource request of a task.
    TaskShapeId(u32));
dense_id!(/// A volume of a workspace.
    VolumeId(u32));
dense_id!(/// A cluster's incarnation. Each restore from a backup starts a higher one.
    Incarnation(u32));
dense_id!(/// The version of a node's desired set. `State::apply` assigns increasing values.
    Generation(u64));
dense_id!(/// The sequence number of a node's report. For one node id, it only increases.
    Sequence(u64));
dense_id!(/// Identifies a node's lease. A coordinator's promise not to renew a lease applies to
    /// one id, so a committed command that increments the id releases all such promises.
    LeaseId(u64));
dense_id!(/// One execution of a task: 1, 2, 3 and so on. 0 means that there was no attempt yet.
    AttemptNumber(u32));
dense_id!(/// A feature level. The cluster's level is one that all its coordinators support.
    #[derive(Default)]
    FeatureLevel(u32));
dense_id!(/// Position in the replicated log.
    LogIndex(u64));

impl BootId {
    /// An alias of this boot id: another id for the same kernel boot, with `alias` as its upper 64
    /// bits. An agent reports such an id after it has reset its state.
    #[must_use]
    pub fn with_alias(self, alias: u64) -> BootId {
        BootId::from_u128(u128::from(alias) << 64 | u128::from(self.low_bits()))
    }

    /// Whether both ids belong to the same kernel boot, ignoring aliases.
    #[must_use]
    pub fn is_same_boot(self, other: BootId) -> bool {
        self.low_bits() == other.low_bits()
    }

    /// The lower 64 bits, which all aliases of a boot share. They suffice to tell boots apart,
    /// since 62 of them are random.
    fn low_bits(self) -> u64 {
        self.to_u128() as u64
    }
}

impl Incarnation {
    /// The value from which this incarnation counts its log indexes, lease ids and allocation ids.
    /// A restore uses the current Unix time in seconds as the new incarnation. So the values of
    /// earlier incarnations are all lower, as long as fewer than a million are assigned per second.
    #[must_use]
    pub fn first_number(self) -> u64 {
        // The first incarnation starts at 0, as it did in all earlier versions.
        if self.0 <= 1 { 0 } else { u64::from(self.0) << 20 }
    }
}

wide_id!(/// A cluster, generated once when it is initialized.
    ClusterId);
wide_id!(/// Generated by a client, so that a retry of the same request is recognized.
    RequestId);
wide_id!(/// A join or login token. Its secret is stored only as a hash.
    TokenId);
wide_id!(/// One boot of a machine's kernel.
    BootId);

impl ClusterId {
    /// The bits that mark a cluster as created by version 0.23 or later, and their value. The ids
    /// of older clusters are random, so one in 2^40 has the mark (docs/adr/agent.md).
    const MARK_MASK: u128 = 0xff_ffff_ffff << 48;
    const MARK: u128 = 0x79_6172_6401 << 48;

    /// The id of a new cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn generate(random_bits: u128) -> ClusterId {
        ClusterId::from_u128(random_bits & !ClusterId::MARK_MASK | ClusterId::MARK)
    }

    /// Whether the cluster's jobs get the indices of their GPUs by default, rather than UUIDs.
    #[doc(hidden)]
    #[must_use]
    pub fn defaults_to_gpu_indices(self) -> bool {
        self.to_u128() & ClusterId::MARK_MASK == ClusterId::MARK
    }
}

/// A task's position within its job; a job that is not an array has the single task 0. If an
/// array's indices have gaps, the position differs from the array index that users see.
pub type TaskIndex = u32;

/// A task: the unit of scheduling and retry. Displays as its job and position: `812[3]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct TaskId {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// Position within the job's array.
    #[n(1)]
    pub index: TaskIndex,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.job, self.index)
    }
}

/// A half-open range of task positions, `first .. first + len`. Displays as `3` or `3-7`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct TaskRange {
    /// The first index.
    #[n(0)]
    pub first: TaskIndex,
    /// Number of tasks, at least 1.
    #[n(1)]
    pub len: u32,
}

impl TaskRange {
    /// The range that holds one task.
    #[must_use]
    pub fn one(index: TaskIndex) -> TaskRange {
        TaskRange { first: index, len: 1 }
    }

    /// The range `first .. end`, which must not be empty.
    ///
    /// # Panics
    /// If `end <= first`.
    #[must_use]
    pub fn between(first: TaskIndex, end: TaskIndex) -> TaskRange {
        assert!(first < end, "empty task range {first}..{end}");
        TaskRange { first, len: end - first }
    }

    /// One past the last index. Saturates, so that a malicious range cannot wrap around.
    #[must_use]
    pub fn end(self) -> TaskIndex {
        self.first.saturating_add(self.len)
    }

    /// Whether the index is in the range.
    #[must_use]
    pub fn contains(self, index: TaskIndex) -> bool {
        self.first <= index && index < self.end()
    }

    /// The indices in order.
    pub fn indices(self) -> impl DoubleEndedIterator<Item = TaskIndex> {
        self.first..self.end()
    }
}

impl fmt::Display for TaskRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.len {
            1 => write!(f, "{}", self.first),
            _ => write!(f, "{}-{}", self.first, self.end().saturating_sub(1)),
        }
    }
}

/// Identifies a Raft leader. openraft orders leaders by term and then by member id, and may elect
/// two leaders in one term. So the term alone is not enough to fence off an old leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct LeaderId {
    /// The Raft term.
    #[n(0)]
    pub term: u64,
    /// The coordinator that is the leader.
    #[n(1)]
    pub member: MemberId,
}

impl fmt::Display for LeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-m{}", self.term, self.member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_display_their_first_and_last_position() {
        assert_eq!(TaskRange::one(3).to_string(), "3");
        assert_eq!(TaskRange::between(3, 8).to_string(), "3-7");
        assert_eq!(TaskId { job: JobId(812), index: 3 }.to_string(), "812[3]");
    }

    #[test]
    fn an_oversized_range_does_not_wrap() {
        let range = TaskRange { first: u32::MAX - 1, len: 10 };
        assert_eq!(range.end(), u32::MAX);
        assert!(!range.contains(0));
    }

    #[test]
    fn leaders_of_one_term_are_ordered_by_member() {
        let lower = LeaderId { term: 4, member: MemberId(1) };
        let higher = LeaderId { term: 4, member: MemberId(2) };
        assert!(lower < higher && lower != higher);
    }

    #[test]
    fn wide_ids_keep_all_bits() {
        let id = RequestId::from_u128(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        assert_eq!(id.to_string(), "0123456789abcdef0011223344556677");
        let bytes = minicbor::to_vec(id).unwrap();
        assert_eq!(minicbor::decode::<RequestId>(&bytes).unwrap(), id);
        assert_eq!(id.to_string().parse(), Ok(id));
        let text = id.to_string();
        for invalid in
            ["", "0", "+123456789abcdef0011223344556677", &text.to_uppercase(), &text[1..]]
        {
            assert_eq!(invalid.parse::<RequestId>(), Err(NotAnId), "{invalid}");
        }
    }
}
