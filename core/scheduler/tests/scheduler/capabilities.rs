//! Jobs that need more than every agent can do go to nodes whose agents can do it.

use crate::support::*;
use yard_common::PendingReason;
use yard_common::id::*;
use yard_core::command::capability::LAUNCH;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::JobPlan;
use yard_scheduler::{Budget, Cache, Constraint, Incapable, Policy, explain, lint, plan};

/// A job that needs launch specs.
fn needy() -> JobPlan {
    let mut plan = single();
    plan.shape.place.needs = Some(vec![LAUNCH.into()]);
    plan
}

/// An agent tells what it can do, and what it lacks for it.
fn tell(lab: &mut Lab, node: NodeId, lacks: Option<&str>) {
    let found = Capability { name: LAUNCH.into(), found: "".into(), lacks: lacks.map(Into::into) };
    let capabilities = Some([found].into());
    let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

/// The nodes that a job's explanation lists as incapable: why, which, and whether that is all.
fn incapable(lab: &Lab, job: JobId) -> Vec<(Incapacity, Vec<NodeId>, bool)> {
    let found = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    let lists = found.constraints.into_iter().filter_map(|one| match one {
        Constraint::Incapable(all) => Some(all),
        _ => None,
    });
    lists.flatten().map(|one: Incapable| (one.why, one.nodes, one.is_everywhere)).collect()
}

/// Commits what the scheduler plans now: which jobs start, and where.
fn schedule(lab: &mut Lab) -> Vec<(JobId, NodeId)> {
    let (mut cache, policy) = (Cache::default(), Policy::default());
    let planned = plan(&mut cache, &lab.state, lab.now_ms, &policy, Budget::UNLIMITED);
    assert_eq!(lint(&lab.state, lab.now_ms, &policy, &planned), []);
    let before = lab.state.allocations.next_id();
    lab.ok(Actor::Leader, Command::Plan(planned.plan));
    let new = lab.state.allocations.iter().filter(|(id, _)| *id >= before);
    new.map(|(_, allocation)| (allocation.job, allocation.shares[0].node)).collect()
}

#[test]
fn a_job_goes_where_it_can_run_and_says_what_the_others_lack() {
    let mut lab = Lab::new();
    let [old, bare, new] = ["old", "bare", "new"].map(|name| lab.join(name, 1, &[]));
    tell(&mut lab, bare, Some("install a kernel"));
    let job = lab.submit(needy());
    assert_eq!(schedule(&mut lab), []);
    let found = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    assert_eq!(found.reason(), Some(PendingReason::Unsatisfiable));
    let unknown = (Incapacity::Unknown("0.1.0".into()), vec![old, new], false);
    let lacks = (Incapacity::Lacks("install a kernel".into()), vec![bare], false);
    assert_eq!(incapable(&lab, job), [unknown, lacks]);

    tell(&mut lab, new, None);
    let plain = [lab.submit(single()), lab.submit(single())];
    let mut started = schedule(&mut lab);
    started.sort_unstable();
    assert_eq!(started[0], (job, new));
    assert_eq!(started[1..].iter().map(|(job, _)| *job).collect::<Vec<_>>(), plain);

    // Whatever a leader plans, it does not start on the others.
    let next = lab.submit(needy());
    let share = ShareChoice { node: old, group: 0, gpus: devices([]) };
    let placement = Placement { job: next, tasks: vec![TaskRange::one(0)], shares: vec![share] };
    assert!(lab.try_place(placement).is_err());
    assert_eq!(lab.state.check(), []);
}

#[test]
fn nodes_with_the_same_lack_are_grouped() {
    let mut lab = Lab::new();
    let nodes = ["n1", "n2", "n3"].map(|name| lab.join(name, 1, &[]));
    // Held: it waits though a node could run it.
    let job = lab.submit(JobPlan { hold: true, ..needy() });
    assert_eq!(incapable(&lab, job), [(Incapacity::Unknown("0.1.0".into()), nodes.to_vec(), true)]);
    for node in nodes {
        tell(&mut lab, node, Some("install it"));
    }
    let lacks = Incapacity::Lacks("install it".into());
    assert_eq!(incapable(&lab, job), [(lacks.clone(), nodes.to_vec(), true)]);
    tell(&mut lab, nodes[2], None);
    assert_eq!(incapable(&lab, job), [(lacks, nodes[..2].to_vec(), false)]);
}

/// A machine says of a volume only that it does not answer: whoever says nothing has it.
#[test]
fn a_job_goes_where_its_volumes_answer() {
    let mut lab = Lab::new();
    let [a, b] = ["a", "b"].map(|name| lab.join(name, 1, &[]));
    let name = capability::of_volume(7);
    let mut plan = single();
    plan.shape.place.needs = Some(vec![name.clone()]);
    assert_eq!(plan.clone().at_level(feature::JOB_DATA).shape.place.needs, None);
    let hung = Capability { name: name.clone(), found: "".into(), lacks: Some("x".into()) };
    let told = Inventory { capabilities: Some([hung].into()), ..inventory("a", 1, &[], 1) };
    assert_eq!(told.clone().at_level(feature::JOB_DATA).capabilities, Some([].into()));
    assert_eq!(told.clone().at_level(feature::POOL_VOLUMES), told);
    let say = |lab: &mut Lab, node: NodeId, lacks: Option<&str>| {
        let found =
            Capability { name: name.clone(), found: "".into(), lacks: lacks.map(Into::into) };
        let capabilities = Some(lacks.map(|_| found).into_iter().collect());
        let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
        lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    };
    for node in [a, b] {
        say(&mut lab, node, Some("nas:/sets does not answer"));
    }
    let jobs = [(); 2].map(|()| lab.submit(plan.clone()));
    assert_eq!(schedule(&mut lab), []);
    let found = explain(&lab.state, lab.now_ms, &Policy::default(), jobs[0], 0).unwrap();
    // It is for now, and not for ever.
    assert_eq!(found.reason(), Some(PendingReason::Resources));
    say(&mut lab, b, None);
    assert_eq!(schedule(&mut lab), [(jobs[0], b)]);
    let hung = Incapacity::Lacks("nas:/sets does not answer".into());
    assert_eq!(incapable(&lab, jobs[1]), [(hung, vec![a], false)]);
    say(&mut lab, a, None);
    assert_eq!(schedule(&mut lab), [(jobs[1], a)]);
}

#[test]
fn below_the_level_nobody_reports_and_nobody_asks() {
    let mut lab = Lab::at_level(feature::USER_QUOTAS);
    let node = lab.join("n1", 1, &[]);
    let request = lab.request();
    let new = Box::new(lab.submission(needy()));
    let asked = lab.apply(lab.user(), Some(request), Command::Job(JobCommand::Submit(new)));
    assert!(matches!(asked.reply, Err(Rejection::FeatureLevelTooLow { .. })), "{:?}", asked.reply);
    let mut inventory = (*lab.state.nodes[node].facts).clone();
    inventory.capabilities = Some([].into());
    assert_eq!(inventory.clone().at_level(feature::USER_QUOTAS).capabilities, None);
    let update = Command::Node(NodeCommand::Update { node, inventory });
    assert!(matches!(lab.refused(Actor::Node(node), update), Rejection::FeatureLevelTooLow { .. }));
}

#[test]
fn what_brings_data_waits_until_all_coordinators_know_of_it() {
    let mut lab = Lab::at_level(feature::CAPABILITIES);
    for name in ["secrets", "inputs", "packages", "code", "save", "mount.nfs"] {
        let mut plan = needy();
        plan.shape.place.needs = Some(vec![name.into()]);
        let (request, new) = (lab.request(), Box::new(lab.submission(plan)));
        let asked = lab.apply(lab.user(), Some(request), Command::Job(JobCommand::Submit(new)));
        let is_refused = matches!(asked.reply, Err(Rejection::FeatureLevelTooLow { .. }));
        assert!(is_refused, "{name}: {:?}", asked.reply);
    }
}

#[test]
fn python_options_and_conda_wait_until_all_coordinators_can_read_them() {
    let mut lab = Lab::at_level(feature::IMAGES);
    for (python, is_new) in [("uv.lock", false), ("uv.lock[gpu]", true), ("environment.yml", true)]
    {
        let yaml = format!("command: a\ncode: .\npython: {python}");
        let spec = yard_common::spec::JobSpec::from_yaml(&yaml).unwrap();
        let mut plan = needy();
        let compiled = yard_core::job::compile(&spec, &yard_core::job::Context::NONE);
        plan.shape.place.needs = compiled.shape.place.needs;
        let (request, new) = (lab.request(), Box::new(lab.submission(plan)));
        let asked = lab.apply(lab.user(), Some(request), Command::Job(JobCommand::Submit(new)));
        let is_refused = matches!(asked.reply, Err(Rejection::FeatureLevelTooLow { .. }));
        assert_eq!(is_refused, is_new, "{python}: {:?}", asked.reply);
    }
}
