//! Tests that the keys of rejections and cordon reasons never change. A *key* is the frozen text
//! that coordinators hash, as opposed to the message that users see.
//!
//! The expected keys and encodings are those of released coordinators, byte for byte, and come from
//! the source of commit dfbd0ab. Do not update them: during a rolling upgrade, a difference fails
//! the consistency check, which stops a coordinator with error Y3005. The expected messages may be
//! updated.

use super::catalog::KEYS;
use super::*;
use crate::command::{
    Actor, ClusterCommand, Command, ConfigCommand, Envelope, Rejection, Reply, Stamp,
};
use crate::encoding::{chained_hash, encode_to_vec};
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::id::{ClusterId, LeaderId, LogIndex, PrincipalId, QueueId};
use yard_common::image::Reference;

/// The variants of `Rejection` that contained text, as commit dfbd0ab declares them.
#[derive(Encode)]
enum ReleasedRejection {
    #[n(2)]
    NotAllowed(#[n(0)] String),
    #[n(3)]
    WrongState(#[n(0)] Object, #[n(1)] String),
    #[n(4)]
    LimitReached {
        #[n(0)]
        detail: String,
        #[n(1)]
        limit: u64,
    },
    #[n(5)]
    InvalidArgument {
        #[n(0)]
        field: String,
        #[n(1)]
        problem: String,
    },
    #[n(9)]
    DoesNotFit(#[n(0)] String),
    #[n(10)]
    InUse(#[n(0)] Object, #[n(1)] String),
}

/// One rejection for each variant that carries a `Detail`, paired with its released form.
fn sample_rejections() -> [(Rejection, ReleasedRejection); 6] {
    let job = Object::Job(JobId(7));
    let job_name_in_key = State::default().kind_and_name_of(job);
    let released_quota_text = "bytes of jobs of each user in queue gpu that have not ended, and \
                               of those that they wait for (1GiB; an operator can raise it: yard \
                               queue set gpu --each-user --job-bytes-max)";
    let quota_detail = job_bytes_quota_per_user("queue", "gpu", Bytes(1 << 30));
    let limit = 1 << 30;
    let range_detail = tasks_out_of_range(TaskRange::one(9), TaskRange::between(0, 4));
    let released_range_text = "9 is not within 0-3".into();
    [
        (
            Rejection::NotAllowed(needs_workspace_role(role_key(Role::User), WorkspaceId(1), "x")),
            ReleasedRejection::NotAllowed("the role User in workspace 1".into()),
        ),
        (
            Rejection::WrongState(job, job_finished(JobState::Succeeded)),
            ReleasedRejection::WrongState(job, "Succeeded".into()),
        ),
        (
            Rejection::LimitReached { detail: quota_detail, limit },
            ReleasedRejection::LimitReached { detail: released_quota_text.into(), limit },
        ),
        (
            Rejection::invalid("tasks", range_detail),
            ReleasedRejection::InvalidArgument {
                field: "tasks".into(),
                problem: released_range_text,
            },
        ),
        (
            Rejection::DoesNotFit(from_unfit_reason("n1", Unfit::Unhealthy)),
            ReleasedRejection::DoesNotFit("node n1: Unwell".into()),
        ),
        (
            Rejection::InUse(job, pool_referenced(job_name_in_key)),
            ReleasedRejection::InUse(job, "job 7 names it".into()),
        ),
    ]
}

#[test]
fn rejections_are_encoded_as_in_released_versions() {
    for (rejection, released) in sample_rejections() {
        let bytes = encode_to_vec(&released);
        assert_eq!(encode_to_vec(&rejection), bytes, "{rejection}");
        assert_eq!(minicbor::decode::<Rejection>(&bytes).unwrap(), rejection);
    }
}

#[test]
fn rewording_does_not_change_the_hash() {
    let hashes_of = |rejection: &Rejection| {
        let plan_reply = Reply::PlanApplied { placements: vec![Err(rejection.clone())] };
        (chained_hash(0, rejection), chained_hash(0, &plan_reply))
    };
    for (rejection, _) in sample_rejections() {
        let mut reworded = rejection.clone();
        reworded.detail_mut().unwrap().set_message("new wording");
        assert_ne!(reworded.to_string(), rejection.to_string());
        assert_eq!(hashes_of(&reworded), hashes_of(&rejection));
    }
}

#[test]
fn apply_hashes_a_rejection_as_released_versions_do() {
    let mut state = State::default();
    let envelope = |actor| Envelope {
        actor,
        leader: LeaderId { term: 1, member: MemberId(1) },
        stamp: Stamp { cluster_ms: 1, wall_ms: 1 },
        request_id: None,
    };
    let cluster = ClusterId::from_u128(1);
    let admin_name = "admin".into();
    for command in [
        ClusterCommand::LeaderStarted,
        ClusterCommand::Initialize { cluster, admin_name, unix_login: None },
    ] {
        let applied =
            state.apply(LogIndex(1), &envelope(Actor::Leader), &Command::Cluster(command));
        applied.reply.unwrap();
    }
    let previous_hash = state.history_hash;
    let remove_default_queue = Command::Config(ConfigCommand::RemoveQueue(QueueId(0)));
    let applied =
        state.apply(LogIndex(2), &envelope(Actor::User(PrincipalId(0))), &remove_default_queue);
    let released_text = "what is called default stays";
    let released_reply: Result<Reply, _> =
        Err(ReleasedRejection::InUse(Object::Queue(QueueId(0)), released_text.into()));
    assert_eq!(
        state.history_hash,
        chained_hash(previous_hash, &(LogIndex(2), released_reply, &applied.events))
    );
    assert!(!applied.reply.unwrap_err().to_string().contains(released_text));
}

#[test]
fn durations_have_units_in_messages_and_stay_milliseconds_in_keys() {
    let detail = time_limit_too_long(172_800_000, 5_400_000);
    assert_eq!(detail.key(), "172800000 ms; the queue allows 5400000 ms");
    assert!(detail.to_string().starts_with("2d exceeds the queue's maximum of 1h30m;"), "{detail}");
    let detail = duration_out_of_range(500, 1_000, 60_000);
    assert_eq!(
        encode_to_vec(&detail),
        encode_to_vec(&out_of_range(500_u64, 1_000_u64, 60_000_u64))
    );
    assert_eq!(detail.to_string(), "500ms is out of range; use a duration from 1s to 1m");
}

#[test]
fn missing_volume_suggests_the_command_that_creates_one() {
    let detail = no_such_volume("team", "sets");
    assert_eq!(detail.key(), "team has no volume sets");
    assert!(detail.to_string().ends_with("`yard mount create`"), "{detail}");
}

#[test]
fn released_keys_are_unchanged() {
    let released_entries = include_str!("released_keys.txt").lines();
    let released_entries: Vec<_> =
        released_entries.map(|line| line.split_once(": ").unwrap()).collect();
    for entry in &released_entries {
        assert!(KEYS.contains(entry), "the key of {entry:?} changed; reword its message instead");
    }
    for entry in KEYS {
        assert!(released_entries.contains(entry), "{entry:?} is new, and so needs no key");
    }
}

#[test]
fn keys_of_image_reference_errors_are_unchanged() {
    for line in include_str!("released_image_keys.txt").lines() {
        let (reference, key) = line.split_once('|').unwrap();
        assert_eq!(reference.parse::<Reference>().unwrap_err().key, key);
    }
}

#[test]
fn cordon_keys_are_unchanged_and_shown_as_messages() {
    let jobs = [JobId(1), JobId(2)];
    for (key, released_key, message) in [
        (
            cordon::jobs_failed_key(&jobs, ExitCause::GpuFault(79)),
            "attempts of jobs 1, 2 failed here, at last: GpuFault(xid 79)",
            "attempts of jobs 1, 2 failed on this node; last cause: GpuFault(xid 79)",
        ),
        (
            cordon::jobs_failed_only_here_key(&jobs, ExitCause::Signaled(11)),
            "attempts of jobs 1, 2 failed here and succeeded elsewhere, at last: Signaled(11)",
            "attempts of jobs 1, 2 failed on this node and succeeded elsewhere; last cause: \
             Signaled(SIGSEGV)",
        ),
        (
            cordon::lost_repeatedly_key(3, 10),
            "lost 3 times within 10 minutes, with what ran here",
            "lost 3 times within 10 minutes while running jobs",
        ),
        (
            cordon::cloned_identity_key("a", "b"),
            "two machines take turns as this node, one is a copy of the other: a and b",
            "two machines use this node's identity, one is a copy of the other: a and b",
        ),
    ] {
        assert_eq!((&*key, &*cordon::message(&key)), (released_key, message));
    }
    for (cause, released_text) in [
        (ExitCause::Exited(3), "Exited(3)"),
        (ExitCause::StartFailed(2), "StartFailed(not found)"),
        (ExitCause::StartFailed(12), "StartFailed(errno 12)"),
        (ExitCause::PrepareFailed(PrepareStep::GpuCheck), "PrepareFailed(GpuCheck)"),
        (ExitCause::Lost(LostReason::Record), "Lost(Record)"),
        (ExitCause::InputMissing(1), "InputMissing"),
        (ExitCause::OutOfMemory, "OutOfMemory"),
    ] {
        assert!(
            cordon::jobs_failed_key(&jobs, cause).ends_with(&format!(": {released_text}")),
            "{released_text}"
        );
    }
}
