//! Random administrative commands from random actors: a rejected command changes nothing, and none
//! panics. `TestCluster::apply` also audits the state with `State::check` after each command.

use crate::provisioning::arbitrary as random_provisioning;
use crate::support::*;
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::state::State;

/// A small id, which may exist, or occasionally the largest id.
fn any_id() -> impl Strategy<Value = u32> {
    prop_oneof![8 => 0..4u32, 1 => Just(u32::MAX)]
}

fn any_name() -> impl Strategy<Value = String> {
    let valid_name = prop_oneof![Just("a"), Just("b"), Just("default"), Just("root-admin")];
    let invalid_name = prop_oneof![Just(""), Just("A"), Just("a\0"), Just("../a")];
    prop_oneof![8 => valid_name, 1 => invalid_name].prop_map(String::from)
}

fn any_unix_login() -> impl Strategy<Value = Option<String>> {
    option::of(prop_oneof![Just("ada"), Just("root"), Just("0"), Just("a b")].prop_map(Into::into))
}

fn any_grants() -> impl Strategy<Value = Vec<RoleGrant>> {
    let role = prop_oneof![
        1 => Just(Role::Viewer),
        1 => Just(Role::User),
        1 => Just(Role::Operator),
        2 => Just(Role::Admin),
    ];
    let grant = (option::of(any_id().prop_map(WorkspaceId)), role)
        .prop_map(|(workspace, role)| RoleGrant { workspace, role });
    vec(grant, 0..3)
}

fn any_token_id() -> impl Strategy<Value = TokenId> {
    (0..6u128).prop_map(TokenId::from_u128)
}

fn any_secret_sha256() -> impl Strategy<Value = [u8; 32]> {
    prop_oneof![4 => Just([1; 32]), 1 => Just([2; 32])]
}

fn any_token_scope() -> impl Strategy<Value = TokenScope> {
    prop_oneof![
        any_id().prop_map(|id| TokenScope::JoinPool(PoolId(id))),
        any_id().prop_map(|id| TokenScope::Login(PrincipalId(id))),
        Just(TokenScope::JoinAsCoordinator),
        any_id().prop_map(|id| TokenScope::RenewNodeCertificate(NodeId(id))),
    ]
}

fn any_access_command() -> impl Strategy<Value = Command> {
    let user = || any_id().prop_map(PrincipalId);
    let workspace = || any_id().prop_map(WorkspaceId);
    let lifetime_ms = prop_oneof![Just(0), 1..5_000u64, Just(u64::MAX)];
    prop_oneof![
        3 => (any_name(), any_unix_login(), any_grants()).prop_map(|(name, unix_login, grants)| {
            AccessCommand::AddUser { name, unix_login, grants }
        }),
        3 => (user(), any_unix_login(), any_grants()).prop_map(|(user, unix_login, grants)| {
            AccessCommand::SetUser { user, unix_login, grants }
        }),
        2 => (user(), any::<bool>())
            .prop_map(|(user, is_disabled)| AccessCommand::DisableUser { user, is_disabled }),
        1 => user().prop_map(AccessCommand::RevokeUser),
        4 => (any_token_id(), any_secret_sha256(), any_token_scope(), lifetime_ms).prop_map(
            |(token, secret_sha256, scope, lifetime_ms)| {
                AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms }
            }
        ),
        1 => any_token_id().prop_map(AccessCommand::DropToken),
        2 => (any_token_id(), any_secret_sha256())
            .prop_map(|(token, secret_sha256)| AccessCommand::RedeemLogin { token, secret_sha256 }),
        1 => (vec(0..3u8, 0..2), any::<u64>()).prop_map(|(serial, expires_wall_ms)| {
            AccessCommand::RevokeCertificate { serial, reason: "lost".into(), expires_wall_ms }
        }),
        2 => (workspace(), any_name(), vec(any::<u8>(), 0..3), 0..4u32).prop_map(
            |(workspace, name, ciphertext, version)| {
                AccessCommand::PutSecret { workspace, name, ciphertext, version }
            }
        ),
        1 => (workspace(), any_name())
            .prop_map(|(workspace, name)| AccessCommand::DropSecret { workspace, name }),
        2 => (any_token_id(), any_secret_sha256(), 0..3u8, any_name(), 0..2u32).prop_map(
            |(token, secret_sha256, key_byte, address, level)| {
                let key_sha256 = [key_byte; 32];
                let level_max = FeatureLevel(level);
                AccessCommand::JoinMember { token, secret_sha256, key_sha256, address, level_max }
            }
        ),
    ]
    .prop_map(Command::Access)
}

fn any_queue_config() -> impl Strategy<Value = QueueConfig> {
    let time_limit_ms = || option::of(prop_oneof![0..3u64, Just(u64::MAX)]);
    let pools = vec(any_id().prop_map(PoolId), 0..2);
    (-1_100..1_100i32, pools, -1_100..1_100i32, time_limit_ms(), time_limit_ms()).prop_map(
        |(priority, pools, job_priority_max, default_ms, max_ms)| QueueConfig {
            priority,
            pools,
            job_priority_max,
            time_limit_default_ms: default_ms,
            time_limit_max_ms: max_ms,
            ..QueueConfig::default()
        },
    )
}

fn any_pool_config() -> impl Strategy<Value = PoolConfig> {
    let lease_ms = prop_oneof![Just(0), Just(1), Just(3_000), Just(u64::MAX)];
    let volume = (any_id(), any_name()).prop_map(|(id, name)| PoolMount {
        workspace: WorkspaceId(id),
        name,
        path: "/data".into(),
    });
    (lease_ms, option::of(vec(volume, 0..2))).prop_map(|(lease_ms, volumes)| PoolConfig {
        lease_ms,
        fence_ms: lease_ms.checked_mul(10),
        volumes,
        ..PoolConfig::default()
    })
}

fn any_setup() -> impl Strategy<Value = PoolSetupScript> {
    let script = prop_oneof![Just(""), Just("true")];
    let variables = prop_oneof![Just(vec![]), Just(vec![("A".to_string(), String::new()); 2])];
    (script, variables, 999..1_002u64).prop_map(|(script, variables, timeout_ms)| PoolSetupScript {
        script: script.into(),
        variables,
        timeout_ms,
    })
}

fn any_quota() -> impl Strategy<Value = (QuotaScope, Option<QuotaLimits>)> {
    let scope = (any_id(), 0..4u8).prop_map(|(id, kind)| match kind {
        0 => QuotaScope::Queue(QueueId(id)),
        1 => QuotaScope::Workspace(WorkspaceId(id)),
        2 => QuotaScope::Owner(PrincipalId(id)),
        _ => QuotaScope::EachOwnerInQueue(QueueId(id)),
    });
    let limits =
        option::of(0..3u64).prop_map(|jobs| QuotaLimits { jobs, ..QuotaLimits::default() });
    (scope, option::of(limits))
}

fn any_config_command() -> impl Strategy<Value = Command> {
    let workspace = || any_id().prop_map(WorkspaceId);
    let volume_id = || any_id().prop_map(VolumeId);
    let pool = || any_id().prop_map(PoolId);
    let queue = || any_id().prop_map(QueueId);
    let ssh_volume = r#"{"kind":"ssh","source":"a@b:/c","secret":"a"}"#;
    let definition_text =
        move || prop_oneof![Just("nfs".to_string()), Just(ssh_volume.to_string())];
    prop_oneof![
        any_name().prop_map(ConfigCommand::AddWorkspace),
        workspace().prop_map(ConfigCommand::RemoveWorkspace),
        (any_name(), any_pool_config())
            .prop_map(|(name, config)| ConfigCommand::AddPool(name, config)),
        (pool(), any_pool_config()).prop_map(|(id, config)| ConfigCommand::SetPool(id, config)),
        pool().prop_map(ConfigCommand::RemovePool),
        (any_name(), any_queue_config())
            .prop_map(|(name, config)| ConfigCommand::AddQueue(name, config)),
        (queue(), any_queue_config()).prop_map(|(id, config)| ConfigCommand::SetQueue(id, config)),
        queue().prop_map(ConfigCommand::RemoveQueue),
        any_quota().prop_map(|(scope, limits)| ConfigCommand::SetQuota(scope, limits)),
        (any_name(), option::of(definition_text()))
            .prop_map(|(name, value)| ConfigCommand::SetClusterSetting(name, value)),
        (workspace(), any_name(), definition_text()).prop_map(|(workspace, name, definition)| {
            ConfigCommand::AddVolume { workspace, name, definition }
        }),
        (volume_id(), definition_text())
            .prop_map(|(id, definition)| ConfigCommand::SetVolume(id, definition)),
        volume_id().prop_map(ConfigCommand::RemoveVolume),
        (pool(), option::of(any_setup()))
            .prop_map(|(id, setup)| ConfigCommand::SetPoolSetup(id, setup)),
    ]
    .prop_map(Command::Config)
}

fn any_cluster_command() -> impl Strategy<Value = Command> {
    let members = || btree_set((0..12u64).prop_map(MemberId), 0..11);
    prop_oneof![
        (any_name(), any_unix_login()).prop_map(|(admin_name, unix_login)| {
            let cluster = ClusterId::from_u128(9);
            ClusterCommand::Initialize { cluster, admin_name, unix_login }
        }),
        Just(ClusterCommand::LeaderStarted),
        (0..4u32, 0..5_000u64).prop_map(|(incarnation, backup_age_ms)| {
            ClusterCommand::Restored { incarnation: Incarnation(incarnation), backup_age_ms }
        }),
        (0..4u32, members()).prop_map(|(level, supported_by)| {
            ClusterCommand::RaiseFeatureLevel(FeatureLevelRaise {
                supported_by,
                ..feature_level_raise(level)
            })
        }),
        (members(), option::of(members()))
            .prop_map(|(voters, new_voters)| { ClusterCommand::SetVoters { voters, new_voters } }),
        (0..12u64).prop_map(|id| ClusterCommand::CoordinatorLeft(MemberId(id))),
        (0..2u64).prop_map(|persisted_set_number| {
            ClusterCommand::RotateArbiters { persisted_set_number }
        }),
        (0..12u64).prop_map(|id| ClusterCommand::PromoteToVoter(MemberId(id))),
        (0..12u64).prop_map(|id| ClusterCommand::RemoveCoordinator(MemberId(id))),
    ]
    .prop_map(Command::Cluster)
}

fn any_node_command() -> impl Strategy<Value = Command> {
    let node = || any_id().prop_map(NodeId);
    prop_oneof![
        2 => (any_token_id(), any_secret_sha256(), any_name()).prop_map(|join_fields| {
            let (token, secret_sha256, name) = join_fields;
            let inventory = node_inventory(&name, 2, &["h100"], 1);
            NodeCommand::Join { token, secret_sha256, name, inventory }
        }),
        1 => (node(), any::<u64>()).prop_map(|(node, random_bits)| {
            // Keep 24 bits: a delay of up to 4.7 hours.
            let delay_ms = random_bits >> 40;
            let schedule = DrainSchedule { delay_ms, grace_ms: None, reason: String::new() };
            NodeCommand::Drain { node, schedule }
        }),
        1 => node().prop_map(NodeCommand::Undrain),
        1 => node().prop_map(NodeCommand::ConfirmDead),
        1 => node().prop_map(NodeCommand::Remove),
        1 => (node(), 0..900_000u64)
            .prop_map(|(node, duration_ms)| NodeCommand::SetMaintenance { node, duration_ms }),
        1 => (node(), 0..900_000u64)
            .prop_map(|(node, duration_ms)| NodeCommand::ShuttingDown { node, duration_ms }),
        1 => node().prop_map(NodeCommand::AgentReconnected),
    ]
    .prop_map(Command::Node)
}

fn any_job_command() -> impl Strategy<Value = Command> {
    let job = || any_id().prop_map(|id| JobId(id.into()));
    let submit = (any_id(), any_id(), option::of(any_name()), option::of(any_id())).prop_map(
        |(workspace, queue, experiment, pool)| {
            let mut compiled = single_task_job();
            compiled.shape.pool = pool.map(PoolId);
            let workspace = WorkspaceId(workspace);
            let queue = QueueId(queue);
            let submission =
                JobSubmission { workspace, queue, experiment, compiled, spec: "{}".into() };
            JobCommand::Submit(Box::new(submission))
        },
    );
    prop_oneof![
        2 => submit,
        1 => job().prop_map(|job| JobCommand::Cancel { job, tasks: None, reason: String::new() }),
        1 => job().prop_map(JobCommand::Release),
    ]
    .prop_map(Command::Job)
}

fn any_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        4 => any_access_command(),
        4 => any_config_command(),
        1 => any_cluster_command(),
        2 => any_node_command(),
        2 => any_job_command(),
    ]
}

/// Usually `None`, which stands for an authorized actor, so that enough commands are accepted.
/// Otherwise a random actor.
fn any_actor() -> impl Strategy<Value = Option<Actor>> {
    let random_actor = prop_oneof![
        Just(Actor::Leader),
        Just(Actor::TokenBearer),
        any_id().prop_map(|id| Actor::User(PrincipalId(id))),
        any_id().prop_map(|id| Actor::Node(NodeId(id))),
    ];
    prop_oneof![3 => Just(None), 1 => random_actor.prop_map(Some)]
}

/// An actor of the kind that may issue the command.
fn authorized_actor(command: &Command) -> Actor {
    let admin = Actor::User(PrincipalId(0));
    match command {
        Command::Cluster(
            ClusterCommand::PromoteToVoter(_) | ClusterCommand::RemoveCoordinator(_),
        ) => admin,
        Command::Cluster(_) => Actor::Leader,
        Command::Access(AccessCommand::RedeemLogin { .. } | AccessCommand::JoinMember { .. }) => {
            Actor::TokenBearer
        }
        Command::Node(NodeCommand::Join { .. }) => Actor::TokenBearer,
        _ => admin,
    }
}

/// The encoded state, without its log position, clock and hashes.
fn encoded_contents(state: &State) -> Vec<u8> {
    let empty_state = State::default();
    let mut state = state.clone();
    state.applied_index = empty_state.applied_index;
    state.clock = empty_state.clock;
    state.digest = empty_state.digest;
    state.history_hash = 0;
    state.to_bytes()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_rejected_command_changes_nothing(
        steps in vec((any_actor(), any_command(), any::<bool>(), 0..2_000u64), 1..60),
        // If present, this list has one entry per step. A step whose entry has seeds applies the
        // provisioning command that they generate, instead of its own command.
        provisioning_seeds in option::weighted(0.3, vec(option::of(any::<[u8; 4]>()), 60)),
    ) {
        let mut cluster = TestCluster::new();
        if provisioning_seeds.is_some() {
            random_provisioning::add_pools(&mut cluster);
        }
        for (index, (actor, command, has_request_id, delay_ms)) in steps.into_iter().enumerate() {
            // Fire due timers first. Otherwise they would fire with the command, and change the
            // state even if it is rejected.
            cluster.advance_time(delay_ms);
            let contents_before = encoded_contents(&cluster.state);
            let step_seeds = provisioning_seeds.as_ref().and_then(|seeds| seeds[index]);
            let (default_actor, command) = match step_seeds {
                Some(seeds) => random_provisioning::provisioning_command(&cluster, seeds),
                None => (authorized_actor(&command), command),
            };
            let actor = actor.unwrap_or(default_actor);
            let request_id = has_request_id.then(|| cluster.next_request_id());
            let result = cluster.apply(actor, request_id, command.clone());
            if let Err(rejection) = result.reply {
                let is_unchanged = encoded_contents(&cluster.state) == contents_before;
                prop_assert!(is_unchanged, "{:?} by {:?}: {}", command, actor, rejection);
                prop_assert!(result.events.is_empty(), "{:?}: {:?}", command, result.events);
            }
        }
    }
}
