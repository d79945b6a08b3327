//! Every policy enabled: 200 shapes, 20 workspaces with guarantees, 100 users, racks and blocks,
//! fair share, aging, preemption and a reservation. Prints medians, and the worst warm round.

use crate::support::*;
use crate::{JOBS, NODES, commit, round, timed, users};
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::job::{JobPlan, RequestedAmount};
use yard_core::sharing::{Entitlement, NewReservation, QueuePolicy, SharingCommand};
use yard_scheduler::Cache;

const WORKSPACES: u32 = 20;
const EVENTS: u32 = 51;

pub(crate) fn measure() {
    let mut lab = cluster();
    let owners = users(&mut lab, 100);
    let mut cache = Cache::default();
    let submit = |lab: &mut Lab, nth: u32, priority| {
        // Each user has 10 of the shapes.
        let user = nth / 10 % 100;
        let kind = nth % 10;
        let plan = JobPlan { priority, ..job(kind, user / 5) };
        let submit =
            Submit { workspace: WorkspaceId(1 + user % WORKSPACES), ..lab.submission(plan) };
        let actor = Actor::User(owners[user as usize]);
        let request = lab.request();
        let command = Command::Job(JobCommand::Submit(Box::new(submit)));
        assert!(lab.apply(actor, Some(request), command).reply.is_ok());
    };
    let cold = |lab: &Lab| (0..5).map(|_| timed(|| round(lab, &mut Cache::default())).1).collect();
    (0..JOBS).for_each(|nth| submit(&mut lab, nth, 0));
    print("fill_cold", cold(&lab));
    settle(&mut lab, &mut cache);
    (lab.state.pending.len() as u32..JOBS).for_each(|nth| submit(&mut lab, nth, 0));
    lab.wait(11 * 60_000);
    settle(&mut lab, &mut cache);
    println!("plan_policies_running {} attempts", lab.state.allocations.len());
    print("busy_cold", cold(&lab));
    for event in ["submit", "end", "urgent"] {
        let times = (0..EVENTS).map(|nth| {
            let first = lab.state.allocations.iter().next().expect("something runs").0;
            match event {
                "end" => end(&mut lab, first),
                _ => submit(&mut lab, nth * 7, i32::from(event == "urgent")),
            }
            let (_, ms) = timed(|| round(&lab, &mut cache));
            settle(&mut lab, &mut cache);
            ms
        });
        print(&format!("after_{event}"), times.collect());
    }
    let evicted = lab.state.jobs.iter().filter(|(_, job)| job.eviction.is_some());
    println!("plan_policies_preempted {} jobs", evicted.count());
}

fn print(name: &str, mut times_ms: Vec<f64>) {
    times_ms.sort_by(f64::total_cmp);
    println!("plan_policies_{name} {:.3} ms", times_ms[times_ms.len() / 2]);
    println!("plan_policies_{name}_max {:.3} ms", times_ms[times_ms.len() - 1]);
}

fn cluster() -> Lab {
    let mut lab = crate::cluster();
    for node in 0..NODES {
        // Racks of 16 nodes of one kind, and blocks of 16 racks.
        let label = |key: &str, size| (key.into(), format!("{}-{}", node % 5, node / 5 / size));
        lab.state.nodes[NodeId(node)].facts.make_mut().labels =
            vec![label("block", 256), label("rack", 16)];
    }
    let policy = Some(QueuePolicy { fair_share: true, preempts: true, ..QueuePolicy::DEFAULT });
    let queue = QueueChange { policy, preemptible: true, ..QueueChange::default() };
    lab.ok(lab.user(), Command::Holder(Holder::SetQueue(lab.queue, queue)));
    for number in 1..=WORKSPACES {
        lab.ok(lab.user(), Command::Holder(Holder::AddWorkspace(format!("w{number}"))));
        let share = Entitlement { weight: 1 + number % 3, gpu_parts: 1_500 * 10_000, cpu_milli: 0 };
        lab.ok(lab.user(), Command::Sharing(SharingCommand::Entitle(WorkspaceId(number), share)));
    }
    let request = NewReservation {
        name: "course".into(),
        workspace: WorkspaceId(1),
        pool: lab.pool,
        labels: Vec::new(),
        nodes: 100,
        from_wall_ms: lab.state.clock.wall_ms + 6 * 3_600_000,
        for_ms: 4 * 3_600_000,
    };
    lab.ok(lab.user(), Command::Sharing(SharingCommand::Reserve(request.into())));
    lab
}

/// Ten kinds with twenty memory sizes each. A quarter have no time limit.
fn job(kind: u32, variant: u32) -> JobPlan {
    let mut plan = crate::job(kind);
    plan.shape.groups[0].memory =
        RequestedAmount::Exactly(u64::from(100 + kind * 20 + variant) << 24);
    let hours = u64::from(1 + (kind * 7 + variant) % 24);
    JobPlan {
        prepare_ms: 3_600_000,
        time_limit_ms: (hours % 4 > 0).then_some(hours * 3_600_000),
        ..plan
    }
}

/// Commits plans, and stops their victims, until nothing changes.
fn settle(lab: &mut Lab, cache: &mut Cache) {
    loop {
        let planned = round(lab, cache);
        if planned.plan.is_empty() {
            return;
        }
        let preemptions = planned.plan.preemptions().to_vec();
        commit(lab, planned);
        preemptions
            .into_iter()
            .flat_map(|preemption| preemption.victims)
            .for_each(|id| end(lab, id));
    }
}

fn end(lab: &mut Lab, id: AllocationId) {
    let attempt = lab.state.allocations[id].clone();
    for node in attempt.nodes() {
        lab.exit(node, id, attempt.cause.unwrap_or(ExitCause::Exited(1)));
        lab.reap(node, id);
    }
}
