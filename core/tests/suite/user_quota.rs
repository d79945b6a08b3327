//! What one user may take of the memory that all members share, told as stories.

use crate::support::*;
use yard_common::id::*;
use yard_common::{ErrorCode, ExitCause};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{Dependencies, JobPlan};
use yard_core::limits::{
    DEPENDENCIES_MAX, ENDED_BYTES_MAX, ENDED_JOBS_MAX, JOB_RECORD_BYTES, OWNER_JOB_BYTES_MAX,
    SPEC_BYTES_MAX,
};
use yard_core::state::HoldingKey;

/// What a job of [`Lab::submission`] takes: its file is `{}`.
const SMALL: u64 = JOB_RECORD_BYTES + 2;

fn id_of(actor: Actor) -> PrincipalId {
    match actor {
        Actor::User(user) => user,
        other => panic!("{other:?} is no user"),
    }
}

fn everybody(lab: &mut Lab, name: &str) -> Actor {
    lab.add_user(name, vec![Grant { workspace: None, role: Role::User }])
}

fn set(lab: &mut Lab, scope: LimitScope, limit: HolderLimit) {
    lab.ok(lab.user(), Command::Holder(Holder::SetLimit(scope, Some(limit))));
}

/// A submit with a file of so many bytes. Whether there is room can be asked before.
fn submit(lab: &mut Lab, actor: Actor, plan: JobPlan, bytes: usize) -> Result<JobId, Rejection> {
    let (request, spec) = (lab.request(), "x".repeat(bytes).into());
    let submit = Submit { spec, ..lab.submission(plan) };
    let room = lab.state.check_room_for(id_of(actor), &submit);
    let command = Command::Job(JobCommand::Submit(Box::new(submit)));
    let taken = match lab.apply(actor, Some(request), command).reply {
        Ok(Reply::Job(job)) => Ok(job),
        Ok(other) => panic!("{other:?}"),
        Err(why) => Err(why),
    };
    assert_eq!(room.err().as_ref(), taken.as_ref().err());
    taken
}

fn after(jobs: &[JobId]) -> JobPlan {
    JobPlan {
        after: Dependencies { any: jobs.to_vec(), ..Dependencies::default() },
        hold: true,
        ..single()
    }
}

#[test]
fn files_of_jobs_count_until_the_jobs_have_ended() {
    let mut lab = Lab::new();
    let ann = everybody(&mut lab, "ann");
    let job_bytes = Some(3 * JOB_RECORD_BYTES);
    set(&mut lab, LimitScope::Owner(id_of(ann)), HolderLimit { job_bytes, ..Default::default() });
    let first = submit(&mut lab, ann, single(), 500).unwrap();
    submit(&mut lab, ann, single(), 500).unwrap();
    let full = submit(&mut lab, ann, single(), 25).unwrap_err();
    assert_eq!(full.code(), ErrorCode::LimitReached);
    let key = "bytes of jobs of user ann that have not ended, and of those that they wait for \
               (3KiB; an operator can raise it: yard user set ann --job-bytes-max)";
    assert_eq!(full, Rejection::LimitReached { what: Detail::from_key(key), limit: 3_072 });
    assert!(full.to_string().contains("user ann has a quota of 3KiB"), "{full}");
    let bob = everybody(&mut lab, "bob");
    submit(&mut lab, bob, single(), 25).unwrap();
    lab.cancel(first, None);
    submit(&mut lab, ann, single(), 25).unwrap();
}

#[test]
fn every_user_has_bounds_without_a_word_of_an_operator() {
    let mut lab = Lab::new();
    let (ann, bob) = (everybody(&mut lab, "ann"), everybody(&mut lab, "bob"));
    // Long files that many jobs wait for count much, and take little room in a test.
    let large = |_| submit(&mut lab, ann, single(), SPEC_BYTES_MAX).unwrap();
    let awaited: Vec<JobId> = (0..DEPENDENCIES_MAX).map(large).collect();
    let mut waits = |actor| submit(&mut lab, actor, after(&awaited), 2);
    let each = DEPENDENCIES_MAX as u64 * (SPEC_BYTES_MAX as u64 + JOB_RECORD_BYTES) + SMALL;
    let fit = OWNER_JOB_BYTES_MAX / each;
    for _ in 1..fit {
        waits(ann).unwrap();
    }
    let full = waits(ann).unwrap_err();
    assert_eq!(full.code(), ErrorCode::LimitReached);
    assert!(full.to_string().contains("yard user set ann --job-bytes-max"), "{full}");
    waits(bob).unwrap();
    let more = HolderLimit { job_bytes: Some(2 * OWNER_JOB_BYTES_MAX), ..Default::default() };
    set(&mut lab, LimitScope::Owner(id_of(ann)), more);
    submit(&mut lab, ann, after(&awaited), 2).unwrap();
}

#[test]
fn another_form_of_a_job_counts_what_it_adds() {
    let mut lab = Lab::new();
    let scope = LimitScope::Queue(lab.queue);
    let user = lab.user();
    let job = submit(&mut lab, user, single(), 100).unwrap();
    let limit = |jobs, bytes: u64| {
        let job_bytes = Some(JOB_RECORD_BYTES + bytes);
        HolderLimit { jobs: Some(jobs), job_bytes, ..HolderLimit::default() }
    };
    set(&mut lab, scope, limit(0, 200));
    let mut replace = |revision, bytes| {
        let new = Submit { spec: "x".repeat(bytes).into(), ..lab.submission(single()) };
        let command = JobCommand::Replace { job, revision, new: Box::new(new) };
        lab.apply(user, None, Command::Job(command)).reply
    };
    assert!(replace(0, 200).is_ok(), "the job itself is there already");
    assert_eq!(replace(1, 201).unwrap_err().code(), ErrorCode::LimitReached);
    assert!(replace(1, 50).is_ok());
    let held = lab.state.holdings.get(HoldingKey::Queue(lab.queue));
    assert_eq!((held.jobs, held.job_bytes), (1, JOB_RECORD_BYTES + 50));
}

#[test]
fn whoever_waits_for_jobs_pays_for_their_stay() {
    let mut lab = Lab::new();
    let (ann, bob) = (everybody(&mut lab, "ann"), everybody(&mut lab, "bob"));
    let old = lab.submit_as(ann, single());
    lab.cancel(old, None);
    let waiter = lab.submit_as(bob, after(&[old]));
    let held = |lab: &Lab, user| lab.state.holdings.get(HoldingKey::Owner(id_of(user))).job_bytes;
    assert_eq!((held(&lab, ann), held(&lab, bob)), (0, 2 * SMALL));
    // It cannot make room, however much there is.
    assert!(lab.state.past.is_empty());
    lab.cancel(waiter, None);
    assert_eq!((held(&lab, bob), lab.state.past.len()), (0, 2));
}

#[test]
fn ended_jobs_of_whoever_has_most_make_room() {
    let mut lab = Lab::new();
    let (ann, bob) = (everybody(&mut lab, "ann"), everybody(&mut lab, "bob"));
    let mut ended = |actor| {
        let job = lab.submit_as(actor, single());
        lab.cancel(job, None);
        lab.wait(1);
        job
    };
    let (of_bob, first, second, third) = (ended(bob), ended(ann), ended(ann), ended(ann));
    // As if the file of one of them were that long.
    lab.audit = false;
    let at_ms = lab.state.jobs[second].ended.unwrap().cluster_ms;
    lab.state.past.insert(id_of(ann), at_ms, second, ENDED_BYTES_MAX);
    lab.wait(1);
    assert!(lab.state.jobs.get(of_bob).is_some(), "though it ended first");
    assert!(lab.state.jobs.get(first).is_none() && lab.state.jobs.get(second).is_none());
    assert!(lab.state.jobs.get(third).is_some());
    assert!(lab.state.check().is_empty());
}

#[test]
fn a_long_file_among_many_short_ones_stays_when_its_job_ends() {
    let mut lab = Lab::new();
    let (ann, bob) = (everybody(&mut lab, "ann"), everybody(&mut lab, "bob"));
    let small = lab.submit_as(ann, single());
    lab.cancel(small, None);
    // As if there were as many jobs like that as may be, of a thousand people.
    lab.audit = false;
    let ((_, at_ms, _), weight) =
        lab.state.past.iter().next().map(|(key, at)| (*key, *at)).unwrap();
    for nth in 0..ENDED_JOBS_MAX as u32 {
        let (owner, job) = (PrincipalId(1_000 + nth % 1_000), JobId(1_000_000 + u64::from(nth)));
        lab.state.past.insert(owner, at_ms, job, weight);
    }
    let sweep = submit(&mut lab, bob, single(), 200 << 10).unwrap();
    lab.cancel(sweep, None);
    lab.wait(1);
    assert!(lab.state.jobs.get(sweep).is_some(), "whoever waits for its end learns of it");
}

#[test]
fn what_there_is_counts_once_the_level_rises() {
    let mut lab = Lab::at_level(feature::REQUIRED_PATHS);
    let (old, awaited) = (lab.submit(single()), lab.submit(single()));
    let runs = lab.submit(after(&[awaited]));
    lab.cancel(old, None);
    lab.cancel(awaited, None);
    assert!(lab.state.past.is_empty());
    lab.ok(Actor::Leader, Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(3))));
    let past: Vec<_> = lab.state.past.iter().map(|((_, _, job), _)| *job).collect();
    assert_eq!(past, [old]);
    lab.cancel(runs, None);
    assert_eq!(lab.state.past.len(), 3);
}

#[test]
fn what_was_accepted_before_stays_however_much_it_is() {
    let mut lab = Lab::at_level(feature::REQUIRED_PATHS);
    let (ann, owner) = (lab.user(), LimitScope::Owner(lab.admin));
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(submit(&mut lab, ann, single(), 5_000).unwrap());
    }
    lab.ok(Actor::Leader, Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(3))));
    let held = |lab: &Lab| lab.state.holdings.get(HoldingKey::Owner(lab.admin));
    assert_eq!((held(&lab).jobs, held(&lab).job_bytes), (3, 0));
    let tight = HolderLimit { jobs: Some(1), job_bytes: Some(2_000), ..HolderLimit::default() };
    set(&mut lab, owner, tight);
    assert!(submit(&mut lab, ann, single(), 10).is_err());
    // Another form of one that is there, no larger than it was, and the ends of all of them.
    let new = Submit { spec: "y".repeat(5_000).into(), ..lab.submission(single()) };
    lab.job(JobCommand::Replace { job: jobs[0], revision: 0, new: Box::new(new) });
    assert_eq!(held(&lab).job_bytes, 5_000 + JOB_RECORD_BYTES);
    for job in jobs {
        lab.cancel(job, None);
    }
    assert_eq!((held(&lab).jobs, held(&lab).job_bytes, lab.state.past.len()), (0, 0, 3));
    submit(&mut lab, ann, single(), 10).unwrap();
}

#[test]
fn a_job_is_removed_once_it_has_ended_and_none_waits_for_it() {
    let mut lab = Lab::new();
    let job = lab.submit(single());
    let mut waits = single();
    waits.after.any = vec![job];
    let waiting = lab.submit(waits);
    let remove = Command::Job(JobCommand::Remove(job));
    let refused = |lab: &mut Lab| lab.refused(lab.user(), remove.clone()).code();
    assert_eq!(refused(&mut lab), ErrorCode::WrongState);
    lab.state.jobs.get(job).expect("it is there still");
    lab.job(JobCommand::Hold { job: waiting, reason: String::new() });
    let node = lab.join("a", 4, &[]);
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.run_to_end(node, allocation, ExitCause::Exited(0));
    lab.cancel(waiting, None);
    lab.job(JobCommand::Remove(job));
    assert_eq!(refused(&mut lab), ErrorCode::NotFound);
}
