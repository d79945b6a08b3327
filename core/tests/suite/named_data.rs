//! Named data: its versions, who may remove them, and the jobs that pin them.

use crate::support::*;
use yard_common::ErrorCode;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::limits::OWNER_DATA_VERSIONS_MAX;
use yard_core::state::{DataKey, DataTree};

pub(crate) fn tree(owner: PrincipalId, content: u8) -> DataTree {
    let origin = Some("812:model".into());
    DataTree { owner, manifest_hash: [content; 32], size_bytes: 9, file_count: 1, origin }
}

fn add(cluster: &mut TestCluster, name: &str, tree: DataTree) -> Result<u32, ErrorCode> {
    let actor = Actor::User(tree.owner);
    let add = ConfigCommand::AddData { workspace: cluster.workspace, name: name.into(), tree };
    match cluster.apply(actor, None, Command::Config(add)).reply {
        Ok(Reply::DataVersion(number)) => Ok(number),
        other => Err(other.unwrap_err().code()),
    }
}

fn remove(cluster: &mut TestCluster, user: PrincipalId, number: Option<u32>) -> Option<Rejection> {
    let remove =
        ConfigCommand::RemoveData { workspace: cluster.workspace, name: "a".into(), number };
    cluster.apply(Actor::User(user), None, Command::Config(remove)).reply.err()
}

fn add_user(cluster: &mut TestCluster, name: &str) -> PrincipalId {
    cluster.add_user(name, vec![RoleGrant { workspace: None, role: Role::User }]);
    cluster.state.principals.find(name).unwrap()
}

fn reader_of(number: u32) -> CompiledJob {
    CompiledJob { pinned_data: Some([DataKey::new("a", number)].into()), ..single_task_job() }
}

pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let tree = tree(cluster.admin, 1);
    let number = add(cluster, "a", tree).unwrap();
    cluster.submit(reader_of(number));
}

#[test]
fn versions_count_from_1_and_no_number_is_used_twice() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin;
    for (name, content, number) in [("a", 1, 1), ("a", 1, 1), ("a", 2, 2), ("a", 1, 3), ("b", 3, 1)]
    {
        assert_eq!(add(&mut cluster, name, tree(admin, content)), Ok(number));
    }
    let workspace = cluster.workspace;
    let find = |cluster: &TestCluster, name, number| {
        cluster.state.data.get(workspace, name, number).map(|(number, _)| number)
    };
    assert_eq!([find(&cluster, "a", None), find(&cluster, "a", Some(2))], [Some(3), Some(2)]);
    assert_eq!([find(&cluster, "a", Some(4)), find(&cluster, "aa", None)], [None, None]);
    assert_eq!(remove(&mut cluster, admin, Some(3)), None);
    assert!(cluster.state.data.refers_to(admin, &[1; 32]), "version 1 has the same files");
    assert_eq!(remove(&mut cluster, admin, None), None);
    assert!(!cluster.state.data.refers_to(admin, &[1; 32]));
    assert_eq!(remove(&mut cluster, admin, None), Some(Rejection::NotFound(Object::Data)));
    assert_eq!(add(&mut cluster, "a", tree(admin, 1)), Ok(4));
}

#[test]
fn a_user_removes_only_their_own_versions() {
    let mut cluster = TestCluster::new();
    let [ann, bob] = ["ann", "bob"].map(|name| add_user(&mut cluster, name));
    assert_eq!(add(&mut cluster, "a", tree(ann, 1)), Ok(1));
    assert_eq!(add(&mut cluster, "a", tree(bob, 1)), Ok(2));
    for number in [Some(2), None] {
        assert_eq!(remove(&mut cluster, ann, number).unwrap().code(), ErrorCode::NotAllowed);
    }
    assert_eq!(cluster.state.data.iter().count(), 2);
    assert_eq!(remove(&mut cluster, ann, Some(1)), None);
}

#[test]
fn a_version_stays_while_an_unfinished_job_reads_it() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin;
    for content in 1..=2 {
        add(&mut cluster, "a", tree(admin, content)).unwrap();
    }
    let job = cluster.submit(reader_of(1));
    for number in [Some(1), None] {
        let message = remove(&mut cluster, admin, number).unwrap().to_string();
        assert!(message.contains(&format!("job {job} reads a@1")), "{message}");
    }
    assert_eq!(remove(&mut cluster, admin, Some(2)), None);
    let submit = Command::Job(JobCommand::Submit(Box::new(cluster.submission(reader_of(2)))));
    let request_id = cluster.next_request_id();
    let reply = cluster.apply(cluster.admin_actor(), Some(request_id), submit).reply;
    assert_eq!(reply, Err(Rejection::NotFound(Object::Data)));
    cluster.cancel(job, None);
    assert_eq!(remove(&mut cluster, admin, None), None);
}

#[test]
fn a_workspace_with_data_cannot_be_removed() {
    let mut cluster = TestCluster::new();
    let (admin, actor) = (cluster.admin, cluster.admin_actor());
    cluster.apply_ok(actor, Command::Config(ConfigCommand::AddWorkspace("vision".into())));
    cluster.workspace = cluster.state.workspaces.find("vision").unwrap();
    add(&mut cluster, "a", tree(admin, 1)).unwrap();
    let remove_workspace = Command::Config(ConfigCommand::RemoveWorkspace(cluster.workspace));
    assert_eq!(cluster.apply_refused(actor, remove_workspace.clone()).code(), ErrorCode::InUse);
    assert_eq!(remove(&mut cluster, admin, None), None);
    cluster.apply_ok(actor, remove_workspace);
}

#[test]
fn a_user_at_the_limit_does_not_block_others() {
    let mut cluster = TestCluster::new();
    let [ann, bob] = ["ann", "bob"].map(|name| add_user(&mut cluster, name));
    cluster.should_check_invariants = false;
    for index in 0..OWNER_DATA_VERSIONS_MAX {
        add(&mut cluster, "a", tree(ann, (index % 2) as u8)).unwrap();
    }
    assert_eq!(add(&mut cluster, "b", tree(ann, 1)), Err(ErrorCode::LimitReached));
    assert_eq!(add(&mut cluster, "b", tree(bob, 1)), Ok(1));
}

#[test]
fn named_data_needs_its_feature_level() {
    let mut cluster = TestCluster::at_level(feature::FEATURE_LEVEL_MIN);
    let tree = tree(cluster.admin, 1);
    assert_eq!(add(&mut cluster, "a", tree), Err(ErrorCode::FeatureLevelTooLow));
}
