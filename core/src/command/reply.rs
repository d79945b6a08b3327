//! Replies to commands. Coordinators hash them to detect a divergence, so they are deterministic,
//! and their variants and fields have fixed CBOR numbers.

use crate::detail::Detail;
use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::ErrorCode;
use yard_common::id::{
    AllocationId, ExperimentId, FeatureLevel, Generation, Incarnation, JobId, LeaseId, MachineId,
    MemberId, NodeId, PoolId, PrincipalId, QueueId, Sequence, TokenId, VolumeId, WorkspaceId,
};

/// The reply to an accepted command.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Reply {
    /// Success without a value.
    #[n(0)]
    Done,
    /// The job that this request created or replaced, or that the user wants to interact with, as
    /// in `yard exec`. A replaced job keeps its id. A retried submission gets the job that its
    /// first try created.
    #[n(1)]
    Job(#[n(0)] JobId),
    /// The command created this object.
    #[n(2)]
    Created(#[n(0)] Object),
    /// A node has joined or is reachable again. It holds this lease from now on.
    #[n(3)]
    Node {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// Its lease.
        #[n(1)]
        lease: LeaseId,
        /// The generation of its desired set.
        #[n(2)]
        generation: Generation,
    },
    /// The number of tasks that the command affected.
    #[n(4)]
    AffectedTaskCount(#[n(0)] u32),
    /// The outcome of a plan.
    #[n(5)]
    PlanApplied {
        /// For each placement, its allocation or the reason why it was skipped.
        #[n(0)]
        placements: Vec<Result<AllocationId, Rejection>>,
    },
    /// All reports of the node up to this sequence number are applied.
    #[n(6)]
    ReportsApplied(#[n(0)] Sequence),
    /// The number of timers that fired.
    #[n(7)]
    TimersFired(#[n(0)] u32),
    /// The cluster's new incarnation.
    #[n(8)]
    NewIncarnation(#[n(0)] Incarnation),
    /// The user who has logged in, with a login token or through single sign-on.
    #[n(9)]
    LoggedIn(#[n(0)] PrincipalId),
    /// The id of a coordinator that joined.
    #[n(10)]
    CoordinatorJoined(#[n(0)] MemberId),
    /// A session token was redeemed.
    #[n(11)]
    SessionRedeemed {
        /// The user.
        #[n(0)]
        user: PrincipalId,
        /// The lifetime of the certificate that the user gets for the token, in milliseconds.
        #[n(1)]
        lifetime_ms: u64,
    },
    /// The number of a version of named data.
    #[n(12)]
    DataVersion(#[n(0)] u32),
}

/// An object that a reply, a rejection or an event refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Object {
    /// The cluster.
    #[n(0)]
    Cluster,
    /// A workspace.
    #[n(1)]
    Workspace(#[n(0)] WorkspaceId),
    /// A user.
    #[n(2)]
    User(#[n(0)] PrincipalId),
    /// A token.
    #[n(3)]
    Token(#[n(0)] TokenId),
    /// A pool.
    #[n(4)]
    Pool(#[n(0)] PoolId),
    /// A queue.
    #[n(5)]
    Queue(#[n(0)] QueueId),
    /// A volume, which the command line calls a mount.
    #[n(6)]
    Volume(#[n(0)] VolumeId),
    /// A node.
    #[n(7)]
    Node(#[n(0)] NodeId),
    /// A job.
    #[n(8)]
    Job(#[n(0)] JobId),
    /// An allocation.
    #[n(9)]
    Allocation(#[n(0)] AllocationId),
    /// An experiment.
    #[n(10)]
    Experiment(#[n(0)] ExperimentId),
    /// A configuration entry without an id, such as a secret, setting, quota, revocation or
    /// reservation.
    #[n(11)]
    ConfigEntry,
    /// A coordinator.
    #[n(12)]
    Member(#[n(0)] MemberId),
    /// A machine of a managed pool.
    #[n(13)]
    Machine(#[n(0)] MachineId),
    /// A service.
    #[n(14)]
    Service(#[n(0)] PrincipalId),
    /// Named data.
    #[n(15)]
    Data,
}

/// This text must not change: it appears in the metadata of errors, and in the stable keys of
/// rejections ([`Detail::key`]).
impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Object::Cluster => write!(f, "the cluster"),
            Object::Workspace(id) => write!(f, "workspace {id}"),
            Object::User(id) => write!(f, "user {id}"),
            Object::Token(id) => write!(f, "token {id}"),
            Object::Pool(id) => write!(f, "pool {id}"),
            Object::Queue(id) => write!(f, "queue {id}"),
            Object::Volume(id) => write!(f, "mount {id}"),
            Object::Node(id) => write!(f, "node {id}"),
            Object::Job(id) => write!(f, "job {id}"),
            Object::Allocation(id) => write!(f, "allocation {id}"),
            Object::Experiment(id) => write!(f, "experiment {id}"),
            Object::ConfigEntry => write!(f, "the definition"),
            Object::Member(id) => write!(f, "member {id}"),
            Object::Machine(id) => write!(f, "machine {id}"),
            Object::Service(id) => write!(f, "service {id}"),
            Object::Data => write!(f, "the named data"),
        }
    }
}

/// Why a command was rejected. The state is unchanged.
///
/// Coordinators hash its [code](Rejection::code) and its [object](Rejection::object). Below the
/// feature level `VERIFIED_RESULTS` they hash its encoding, so a released rejection must keep its
/// fields and the key of its [`Detail`] (docs/adr/upgrades.md).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Rejection {
    /// No such object, or none that this actor may see.
    #[n(0)]
    NotFound(#[n(0)] Object),
    /// The name is taken, or the request id was already used for a different command.
    #[n(1)]
    AlreadyExists(#[n(0)] Object),
    /// The actor lacks a permission. The [`Detail`] names that permission.
    #[n(2)]
    NotAllowed(#[n(0)] Detail),
    /// The state of the object does not allow the command.
    #[n(3)]
    WrongState(#[n(0)] Object, #[n(1)] Detail),
    /// A limit would be exceeded.
    #[n(4)]
    LimitReached {
        /// Which quantity is limited, and how to stay within the limit.
        #[n(0)]
        detail: Detail,
        /// The value of the limit.
        #[n(1)]
        limit: u64,
    },
    /// An argument that the state does not accept.
    #[n(5)]
    InvalidArgument {
        /// The path of the field, such as `retry.backoff`.
        #[n(0)]
        field: String,
        /// The problem and its fix.
        #[n(1)]
        problem: Detail,
    },
    /// An edit conflict: the object was changed after the caller had read it.
    #[n(6)]
    Changed(#[n(0)] Object),
    /// The leader that proposed the command has been replaced.
    #[n(7)]
    StaleLeader,
    /// A node's report or the leader's decision arrived too late: it refers to an outdated version
    /// of this object.
    #[n(8)]
    Stale(#[n(0)] Object),
    /// The placement does not fit the current state.
    #[n(9)]
    DoesNotFit(#[n(0)] Detail),
    /// The object is in use.
    #[n(10)]
    InUse(#[n(0)] Object, #[n(1)] Detail),
    /// The token is unknown, used, expired or for another purpose. The caller does not learn which.
    #[n(11)]
    BadToken,
    /// The cluster's feature level is too low for the command.
    #[n(12)]
    FeatureLevelTooLow {
        /// The level that the command needs.
        #[n(0)]
        required: FeatureLevel,
        /// The cluster's level.
        #[n(1)]
        current: FeatureLevel,
    },
    /// The queue accepts no jobs.
    #[n(13)]
    QueueClosed(#[n(0)] Object),
    /// The actor is disabled or revoked.
    #[n(14)]
    Revoked(#[n(0)] Object),
    /// The command would break an invariant of the state, which indicates a bug.
    #[n(15)]
    BreaksInvariant,
}

impl Rejection {
    /// Rejects the value of a field.
    #[must_use]
    pub fn invalid(field: &str, problem: Detail) -> Rejection {
        Rejection::InvalidArgument { field: field.into(), problem }
    }

    /// The specific cause, if the variant has one.
    pub fn detail_mut(&mut self) -> Option<&mut Detail> {
        match self {
            Rejection::NotAllowed(detail)
            | Rejection::WrongState(_, detail)
            | Rejection::LimitReached { detail, .. }
            | Rejection::InvalidArgument { problem: detail, .. }
            | Rejection::DoesNotFit(detail)
            | Rejection::InUse(_, detail) => Some(detail),
            Rejection::NotFound(_)
            | Rejection::AlreadyExists(_)
            | Rejection::Changed(_)
            | Rejection::StaleLeader
            | Rejection::Stale(_)
            | Rejection::BadToken
            | Rejection::FeatureLevelTooLow { .. }
            | Rejection::QueueClosed(_)
            | Rejection::Revoked(_)
            | Rejection::BreaksInvariant => None,
        }
    }

    /// The object that the rejection is about, if the variant has one.
    #[must_use]
    pub fn object(&self) -> Option<Object> {
        match self {
            Rejection::NotFound(object)
            | Rejection::AlreadyExists(object)
            | Rejection::WrongState(object, _)
            | Rejection::Changed(object)
            | Rejection::Stale(object)
            | Rejection::InUse(object, _)
            | Rejection::QueueClosed(object)
            | Rejection::Revoked(object) => Some(*object),
            Rejection::NotAllowed(_)
            | Rejection::LimitReached { .. }
            | Rejection::InvalidArgument { .. }
            | Rejection::StaleLeader
            | Rejection::DoesNotFit(_)
            | Rejection::BadToken
            | Rejection::FeatureLevelTooLow { .. }
            | Rejection::BreaksInvariant => None,
        }
    }

    /// The stable error code, which identifies a page in `docs/errors`.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Rejection::NotFound(_) => ErrorCode::NotFound,
            Rejection::AlreadyExists(_) => ErrorCode::AlreadyExists,
            Rejection::NotAllowed(_) => ErrorCode::NotAllowed,
            Rejection::WrongState(..) => ErrorCode::WrongState,
            Rejection::LimitReached { .. } => ErrorCode::LimitReached,
            Rejection::InvalidArgument { .. } => ErrorCode::InvalidArgument,
            Rejection::Changed(_) => ErrorCode::Changed,
            Rejection::StaleLeader => ErrorCode::StaleLeader,
            Rejection::Stale(_) => ErrorCode::Stale,
            Rejection::DoesNotFit(_) => ErrorCode::DoesNotFit,
            Rejection::InUse(..) => ErrorCode::InUse,
            Rejection::BadToken => ErrorCode::BadToken,
            Rejection::FeatureLevelTooLow { .. } => ErrorCode::FeatureLevelTooLow,
            Rejection::QueueClosed(_) => ErrorCode::QueueClosed,
            Rejection::Revoked(_) => ErrorCode::Revoked,
            // The released name of this code says "rule" for "invariant".
            Rejection::BreaksInvariant => ErrorCode::RuleBroken,
        }
    }
}
