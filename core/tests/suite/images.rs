//! Images: the pinned digest of an attempt, the default image of a pool, and registry credentials.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::image::Digest;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::JobPlan;
use yard_core::limits::{IMAGE_PINS_MAX, IMAGES_PRELOADED_MAX};
use yard_core::state::SecretName;

fn with_image(mut plan: JobPlan) -> JobPlan {
    plan.shape.place.needs = Some(vec![capability::IMAGE.into()]);
    plan
}

fn join_capable(lab: &mut Lab, name: &str) -> NodeId {
    let node = lab.join(name, 64, &[]);
    lab.enable(node, capability::IMAGE);
    node
}

fn pin(node: NodeId, allocation: AllocationId, byte: u8) -> Command {
    Command::Node(NodeCommand::PinImage { node, allocation, digest: Digest([byte; 32]) })
}

#[test]
fn all_nodes_of_a_gang_run_the_first_pinned_digest() {
    let mut lab = Lab::new();
    let [a, b, stranger] = ["a", "b", "c"].map(|name| join_capable(&mut lab, name));
    let job = lab.submit(with_image(gang(2, 1)));
    let id = lab.place(job, TaskRange::one(0), &[a, b]);
    assert_eq!((lab.state.image_of(id), lab.state.image_resolver(id)), (None, Some((id, a))));
    let refused = lab.refused(Actor::Node(stranger), pin(stranger, id, 9));
    assert_eq!(refused, Rejection::NotFound(Object::Allocation(id)));
    lab.ok(Actor::Node(b), pin(b, id, 1));
    lab.ok(Actor::Node(a), pin(a, id, 2));
    assert_eq!(lab.state.image_of(id), Some(Digest([1; 32])));
}

#[test]
fn tasks_of_an_array_resolve_the_tag_once_and_form_no_chains() {
    let mut lab = Lab::new();
    let node = join_capable(&mut lab, "a");
    let plan = with_image(array(3));
    assert!(array(3).chains() && !plan.chains());
    let job = lab.submit(plan);
    let [first, second] = [0, 1].map(|task| lab.place(job, TaskRange::one(task), &[node]));
    assert_eq!(lab.state.image_resolver(second), Some((first, node)));
    lab.ok(Actor::Node(node), pin(node, first, 1));
    let third = lab.place(job, TaskRange::one(2), &[node]);
    assert_eq!([second, third].map(|id| lab.state.image_of(id)), [Some(Digest([1; 32])); 2]);
}

#[test]
fn each_attempt_has_its_own_pin_and_the_last_digests_are_kept() {
    let mut lab = Lab::new();
    let node = join_capable(&mut lab, "a");
    let job = lab.submit(with_image(single()));
    for attempt in 0..2 * (IMAGE_PINS_MAX as u8 + 1) {
        let id = lab.place(job, TaskRange::one(0), &[node]);
        assert_eq!(lab.state.image_of(id), None);
        let earlier = attempt.checked_sub(1).map(|before| Digest([before / 2; 32]));
        assert_eq!(lab.state.earlier_image_of(id), earlier);
        // The tag moves on every second attempt.
        lab.ok(Actor::Node(node), pin(node, id, attempt / 2));
        assert_eq!(lab.state.image_of(id), Some(Digest([attempt / 2; 32])));
        lab.start(node, id, 1);
        lab.job(JobCommand::Requeue { job, tasks: None });
        lab.exit(node, id, ExitCause::Requeued);
        lab.reap(node, id);
    }
    let job = &lab.state.jobs[job];
    assert_eq!(job.image.as_ref().unwrap().runs.len(), IMAGE_PINS_MAX);
    assert_eq!(job.image_of(AttemptNumber(6)), Some(Digest([2; 32])));
}

#[test]
fn a_job_gets_a_default_image_only_if_all_its_pools_agree() {
    let mut lab = Lab::new();
    let user = lab.user();
    let pool = lab.pool;
    let queue = lab.queue;
    let image_change =
        |image: &str| PoolChange { image: Some(image.into()), ..PoolChange::default() };
    let set = |change| Command::Holder(Holder::SetPool(pool, change));
    lab.join("a", 1, &[]);
    lab.ok(user, set(image_change("a:1")));
    // A change from a client that predates images keeps the pool's image.
    lab.ok(user, set(PoolChange::default()));
    assert_eq!(lab.state.default_image(None, queue), Some("a:1"));
    lab.ok(user, Command::Holder(Holder::AddPool("other".into(), image_change("b:1"))));
    assert_eq!(lab.state.default_image(None, queue), None);
    assert_eq!(lab.state.default_image(Some(pool), queue), Some("a:1"));
    lab.ok(user, set(image_change("")));
    assert_eq!(lab.state.default_image(Some(pool), queue), None);

    let preload =
        |images: Vec<String>| PoolChange { preload: Some(images), ..PoolChange::default() };
    let too_many = preload(vec!["a".into(); IMAGES_PRELOADED_MAX + 1]);
    for change in
        [image_change("A B"), image_change("a.sqsh"), preload(vec!["/a.sqsh".into()]), too_many]
    {
        assert!(matches!(lab.refused(user, set(change)), Rejection::InvalidArgument { .. }));
    }
}

#[test]
fn registry_credentials_are_not_a_workspace_secret() {
    let mut lab = Lab::new();
    let user = lab.user();
    let host = "r.example:5000".to_string();
    let put = Access::PutRegistryLogin { host: host.clone(), ciphertext: vec![1], version: 1 };
    lab.ok(user, Command::Access(put));
    let workspace = SecretName::CLUSTER;
    let name = host.clone();
    lab.refused(user, Command::Access(Access::DropSecret { workspace, name }));
    assert_eq!(lab.state.registry_logins().map(|(host, _)| host).collect::<Vec<_>>(), [&host]);
    lab.ok(user, Command::Access(Access::DropRegistryLogin(host)));
    assert_eq!(lab.state.registry_logins().count(), 0);
}

#[test]
fn a_job_with_an_image_requires_the_images_feature_level() {
    let lab = Lab::at_level(FeatureLevel(feature::IMAGES.0 - 1));
    let plan = with_image(single()).at_level(lab.state.feature_level);
    let submit = Command::Job(JobCommand::Submit(Box::new(lab.submission(plan))));
    assert_eq!(requires(&submit), feature::IMAGES);
}
