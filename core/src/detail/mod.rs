//! Text that `apply` produces, mainly the specific cause of a rejection, a [`Detail`].
//!
//! A new rejection needs only its message: `format!(...).into()`. The rejections of the feature
//! levels below `VERIFIED_RESULTS` also have a *key*, which coordinators hash at those levels. So
//! do the texts that the state stores (docs/adr/upgrades.md).
//!
//! **Invariant.** A released key never changes, and never includes the `Display` text of a type
//! that may be reworded. Messages are for people, and can change at any time.

mod catalog;
pub(crate) mod cordon;
#[cfg(test)]
mod tests;

pub(crate) use catalog::*;

use crate::command::{Object, Role};
use crate::fit::Unfit;
use crate::state::State;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use std::fmt;
use yard_common::amount::Bytes;
use yard_common::id::{
    AllocationId, FeatureLevel, Incarnation, JobId, MemberId, NodeId, PrincipalId, QueueId,
    TaskRange, WorkspaceId,
};
use yard_common::state::{JobState, NodeState, TaskState};

/// The length limit to pass to [`quote`] for an untrusted name or path. Keys contain the truncated
/// text, so this value never changes.
pub(crate) const QUOTED_CHARS_MAX: usize = 80;

/// The reason why a job is held from its submission: its job file sets `hold`. The text is part of
/// the hashed state, so it must never change.
pub(crate) const HOLD_REASON_SUBMITTED_HELD: &str = "submitted with hold";

/// The drain reason of a node whose machine is being removed. It is part of the hashed state, so it
/// must never change.
pub(crate) const DRAIN_REASON_MACHINE_REMOVAL: &str = "its machine is being removed";

/// The cancel reason of tasks whose machine is removed. It is part of the hashed state, so it must
/// never change.
pub(crate) fn cancel_reason_machine_removed(machine: &str) -> Box<str> {
    format!("machine {machine} was removed with --running terminate").into()
}

/// The specific cause of a rejection. Encoded and compared by its key, displayed as its message.
#[derive(Clone, Debug, Eq)]
pub struct Detail {
    key: Box<str>,
    /// `None` if the key is the message, and after decoding, since only the key is encoded.
    message: Option<Box<str>>,
}

impl Detail {
    fn new(key: fmt::Arguments<'_>, message: fmt::Arguments<'_>) -> Detail {
        Detail { key: key.to_string().into(), message: Some(message.to_string().into()) }
    }

    /// Creates a detail without a message, as decoding does. It displays its key.
    #[must_use]
    pub fn from_key(key: &str) -> Detail {
        key.to_string().into()
    }

    /// The frozen key; the message, for a detail without one.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Replaces the message, for example with one that was sent next to the encoded key.
    pub fn set_message(&mut self, message: &str) {
        self.message = Some(message.into());
    }
}

/// A detail that has only a message, and no frozen key.
impl From<String> for Detail {
    fn from(message: String) -> Detail {
        Detail { key: message.into(), message: None }
    }
}

impl PartialEq for Detail {
    fn eq(&self, other: &Detail) -> bool {
        self.key == other.key
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.as_deref().unwrap_or(&self.key))
    }
}

impl<C> Encode<C> for Detail {
    fn encode<W: encode::Write>(
        &self,
        encoder: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        encoder.str(&self.key)?.ok()
    }
}

impl<'b, C> Decode<'b, C> for Detail {
    fn decode(decoder: &mut Decoder<'b>, _: &mut C) -> Result<Detail, decode::Error> {
        decoder.str().map(Detail::from_key)
    }
}

/// A type whose values may be formatted into the key of a [`Detail`], because its `Display` output
/// is a released format that is never reworded. A string qualifies only if it is data, such as a
/// name or a path, or if a function of this module produced it.
pub(crate) trait KeyPart: fmt::Display {}

macro_rules! key_parts {
    ($($part:ty),*) => { $(impl KeyPart for $part {})* };
}

key_parts!(u8, u16, u32, u64, usize, i32, str, String, Box<str>, Bytes, TaskRange);
key_parts!(AllocationId, FeatureLevel, Incarnation, JobId, MemberId, NodeId, WorkspaceId);
key_parts!(JobState, NodeState, TaskState);
impl<T: KeyPart + ?Sized> KeyPart for &T {}

/// The start of an untrusted text, quoted and escaped, for use in a key.
pub(crate) fn quote(text: &str, chars_max: usize) -> String {
    let start: String = text.chars().take(chars_max).collect();
    format!("{start:?}")
}

/// The name of a role in a key.
pub(crate) fn role_key(role: Role) -> &'static str {
    match role {
        Role::Viewer => "Viewer",
        Role::User => "User",
        Role::Operator => "Operator",
        Role::Admin => "Admin",
    }
}

impl State {
    /// How a key refers to an object: `queue gpu`, or `queue 3` if the queue does not exist.
    pub(crate) fn kind_and_name_of(&self, object: Object) -> String {
        let (kind, name) = match object {
            Object::Workspace(id) => self.workspace_in_key(id),
            Object::User(id) => self.user_in_key(id),
            Object::Pool(id) => {
                ("pool", name_or_id(self.pools.get(id).map(|pool| &*pool.name), id.0))
            }
            Object::Queue(id) => self.queue_in_key(id),
            Object::Cluster
            | Object::Token(_)
            | Object::Volume(_)
            | Object::Node(_)
            | Object::Job(_)
            | Object::Allocation(_)
            | Object::Experiment(_)
            | Object::ConfigEntry
            | Object::Data
            | Object::Machine(_)
            | Object::Service(_)
            | Object::Member(_) => return object.to_string(),
        };
        format!("{kind} {name}")
    }

    /// The kind and the name of a workspace in a key.
    pub(crate) fn workspace_in_key(&self, id: WorkspaceId) -> (&'static str, String) {
        ("workspace", name_or_id(self.workspaces.get(id).map(|workspace| &*workspace.name), id.0))
    }

    /// The kind and the name of a user in a key.
    pub(crate) fn user_in_key(&self, id: PrincipalId) -> (&'static str, String) {
        ("user", name_or_id(self.principals.get(id).map(|user| &*user.name), id.0))
    }

    /// The kind and the name of a queue in a key.
    pub(crate) fn queue_in_key(&self, id: QueueId) -> (&'static str, String) {
        ("queue", name_or_id(self.queues.get(id).map(|queue| &*queue.name), id.0))
    }
}

fn name_or_id(name: Option<&str>, id: u32) -> String {
    name.map_or_else(|| id.to_string(), str::to_string)
}

/// Converts the reason why an assignment does not fit a node into the cause of a rejection. The
/// keys are frozen.
pub(crate) fn from_unfit_reason(node_name: &str, reason: Unfit) -> Detail {
    let (key, message) = match reason {
        Unfit::Pool => ("Pool", "is in a pool that the job or its queue does not use"),
        Unfit::Excluded => ("Excluded", "is excluded by the job"),
        Unfit::NotInNodeList => ("NotNamed", "is not in the job's node list"),
        Unfit::Label => ("Label", "does not have the required labels"),
        Unfit::Spot => ("Spot", "does not match the job's spot setting"),
        Unfit::MissingCapability => ("Incapable", "lacks a capability that the job needs"),
        Unfit::GpuKind => ("GpuKind", "does not have the requested GPU type"),
        Unfit::CpuCapacity => ("CpusEver", "has too few CPUs"),
        Unfit::MemoryCapacity => ("MemoryEver", "has too little memory"),
        Unfit::DiskCapacity => ("DiskEver", "has too little disk space"),
        Unfit::GpuCapacity => ("GpusEver", "has too few matching GPUs"),
        Unfit::NotUp => ("NotUp", "is not Up"),
        Unfit::Cordoned => ("Cordoned", "is cordoned"),
        Unfit::Unhealthy => ("Unwell", "is unhealthy"),
        Unfit::Setup => ("Setup", "has not completed its pool's setup"),
        Unfit::MissingPathOrVolume => ("Lacks", "lacks a path or volume that the job needs"),
        Unfit::Maintenance => ("Maintenance", "is in maintenance"),
        Unfit::Draining => ("Draining", "is draining"),
        Unfit::PlannedDrain => ("PlannedDrain", "will be drained before the job's time limit"),
        Unfit::NotIdle => ("NotIdle", "is not idle, and the job needs whole nodes"),
        Unfit::AssignmentLimit => ("Full", "has the maximum number of assignments"),
        Unfit::Cpus => ("Cpus", "has too few free CPUs"),
        Unfit::Memory => ("Memory", "has too little free memory"),
        Unfit::Disk => ("Disk", "has too little free disk space"),
        Unfit::Gpus => ("Gpus", "has too few free matching GPUs"),
    };
    node_does_not_fit(node_name, key, message)
}
