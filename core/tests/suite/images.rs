//! Images: the pinned digest of an attempt, the default image of a pool, and registry credentials.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::image::Digest;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::limits::{IMAGE_PINS_MAX, IMAGES_PRELOADED_MAX};
use yard_core::state::SecretName;

/// Makes a job require the image capability, which is how the state recognizes a job with an image.
fn with_image(mut compiled: CompiledJob) -> CompiledJob {
    compiled.shape.selector.required_capabilities = Some(vec![capability::IMAGE.into()]);
    compiled
}

fn join_with_image_support(cluster: &mut TestCluster, name: &str) -> NodeId {
    let node = cluster.join_node(name, 64, &[]);
    cluster.set_only_capability(node, capability::IMAGE);
    node
}

/// The command with which a node pins a digest. Every byte of the digest is `digest_byte`.
fn pin_command(node: NodeId, allocation: AllocationId, digest_byte: u8) -> Command {
    Command::Node(NodeCommand::PinImage { node, allocation, digest: Digest([digest_byte; 32]) })
}

#[test]
fn all_nodes_of_a_gang_run_the_first_pinned_digest() {
    let mut cluster = TestCluster::new();
    let [node_a, node_b, outside_node] =
        ["a", "b", "c"].map(|name| join_with_image_support(&mut cluster, name));
    let job = cluster.submit(with_image(gang_of(2, 1)));
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a, node_b]);
    // No digest is pinned yet. The resolver, which looks the digest up, is the gang's first node.
    assert_eq!(
        (cluster.state.image_digest(allocation), cluster.state.image_resolver(allocation)),
        (None, Some((allocation, node_a)))
    );
    let rejection =
        cluster.apply_refused(Actor::Node(outside_node), pin_command(outside_node, allocation, 9));
    assert_eq!(rejection, Rejection::NotFound(Object::Allocation(allocation)));
    cluster.apply_ok(Actor::Node(node_b), pin_command(node_b, allocation, 1));
    cluster.apply_ok(Actor::Node(node_a), pin_command(node_a, allocation, 2));
    assert_eq!(cluster.state.image_digest(allocation), Some(Digest([1; 32])));
}

#[test]
fn tasks_of_an_array_resolve_the_tag_once_and_form_no_chains() {
    let mut cluster = TestCluster::new();
    let node = join_with_image_support(&mut cluster, "a");
    let compiled = with_image(array_of(3));
    assert!(array_of(3).can_chain() && !compiled.can_chain());
    let job = cluster.submit(compiled);
    let [first_allocation, second_allocation] =
        [0, 1].map(|task| cluster.place(job, TaskRange::one(task), &[node]));
    assert_eq!(cluster.state.image_resolver(second_allocation), Some((first_allocation, node)));
    cluster.apply_ok(Actor::Node(node), pin_command(node, first_allocation, 1));
    let third_allocation = cluster.place(job, TaskRange::one(2), &[node]);
    assert_eq!(
        [second_allocation, third_allocation]
            .map(|allocation| cluster.state.image_digest(allocation)),
        [Some(Digest([1; 32])); 2]
    );
}

#[test]
fn each_attempt_has_its_own_pin_and_only_the_latest_digests_are_kept() {
    let mut cluster = TestCluster::new();
    let node = join_with_image_support(&mut cluster, "a");
    let job = cluster.submit(with_image(single_task_job()));
    for attempt_index in 0..2 * (IMAGE_PINS_MAX as u8 + 1) {
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        assert_eq!(cluster.state.image_digest(allocation), None);
        let previous_digest =
            attempt_index.checked_sub(1).map(|previous_index| Digest([previous_index / 2; 32]));
        assert_eq!(cluster.state.previous_image_digest(allocation), previous_digest);
        // The tag resolves to a new digest at every second attempt.
        cluster.apply_ok(Actor::Node(node), pin_command(node, allocation, attempt_index / 2));
        assert_eq!(cluster.state.image_digest(allocation), Some(Digest([attempt_index / 2; 32])));
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.apply_job_command(JobCommand::Requeue { job, tasks: None });
        cluster.report_exited(node, allocation, ExitCause::Requeued);
        cluster.report_reaped(node, allocation);
    }
    let job = &cluster.state.jobs[job];
    assert_eq!(job.image_pins.as_ref().unwrap().digests.len(), IMAGE_PINS_MAX);
    // Attempt 6 has the index 5, and so the digest 2. Its pin is among those that are kept.
    assert_eq!(job.image_digest(AttemptNumber(6)), Some(Digest([2; 32])));
}

#[test]
fn a_job_gets_a_default_image_only_if_all_its_pools_agree() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let pool = cluster.pool;
    let queue = cluster.queue;
    let config_with_image =
        |image: &str| PoolConfig { image: Some(image.into()), ..PoolConfig::default() };
    let set_pool = |config| Command::Config(ConfigCommand::SetPool(pool, config));
    cluster.join_node("a", 1, &[]);
    cluster.apply_ok(admin, set_pool(config_with_image("a:1")));
    // A client that predates images sends a config without an image. The pool then keeps its image.
    cluster.apply_ok(admin, set_pool(PoolConfig::default()));
    assert_eq!(cluster.state.default_image(None, queue), Some("a:1"));
    cluster.apply_ok(
        admin,
        Command::Config(ConfigCommand::AddPool("other".into(), config_with_image("b:1"))),
    );
    assert_eq!(cluster.state.default_image(None, queue), None);
    assert_eq!(cluster.state.default_image(Some(pool), queue), Some("a:1"));
    // An empty name removes the pool's image.
    cluster.apply_ok(admin, set_pool(config_with_image("")));
    assert_eq!(cluster.state.default_image(Some(pool), queue), None);

    let config_with_preloads =
        |images: Vec<String>| PoolConfig { preload_images: Some(images), ..PoolConfig::default() };
    let too_many_images = config_with_preloads(vec!["a".into(); IMAGES_PRELOADED_MAX + 1]);
    for config in [
        config_with_image("A B"),
        config_with_image("a.sqsh"),
        config_with_preloads(vec!["/a.sqsh".into()]),
        too_many_images,
    ] {
        assert!(matches!(
            cluster.apply_refused(admin, set_pool(config)),
            Rejection::InvalidArgument { .. }
        ));
    }
}

#[test]
fn registry_credentials_are_not_a_workspace_secret() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let host = "r.example:5000".to_string();
    let put_credentials =
        AccessCommand::PutRegistryLogin { host: host.clone(), ciphertext: vec![1], version: 1 };
    cluster.apply_ok(admin, Command::Access(put_credentials));
    // The credentials are stored as a secret of a pseudo-workspace, but cannot be removed as one.
    let workspace = SecretName::CLUSTER_WORKSPACE;
    let name = host.clone();
    cluster.apply_refused(admin, Command::Access(AccessCommand::DropSecret { workspace, name }));
    assert_eq!(
        cluster.state.registry_credentials().map(|(host, _)| host).collect::<Vec<_>>(),
        [&host]
    );
    cluster.apply_ok(admin, Command::Access(AccessCommand::DropRegistryLogin(host)));
    assert_eq!(cluster.state.registry_credentials().count(), 0);
}

#[test]
fn a_job_with_an_image_requires_the_images_feature_level() {
    let cluster = TestCluster::at_level(FeatureLevel(feature::replay::IMAGES.0 - 1));
    let compiled = with_image(single_task_job());
    let submit = Command::Job(JobCommand::Submit(Box::new(cluster.submission(compiled))));
    assert_eq!(required_level(&submit), feature::replay::IMAGES);
}
