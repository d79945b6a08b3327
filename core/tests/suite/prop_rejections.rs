//! Random administrative commands from random actors: a rejected command changes nothing, an
//! accepted one passes the audit, and none panics.

use crate::provisioning::arbitrary;
use crate::support::*;
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::state::State;

/// Small ids, of which some exist, and occasionally the largest id.
fn id() -> impl Strategy<Value = u32> {
    prop_oneof![8 => 0..4u32, 1 => Just(u32::MAX)]
}

fn name() -> impl Strategy<Value = String> {
    let valid = prop_oneof![Just("a"), Just("b"), Just("default"), Just("root-admin")];
    let invalid = prop_oneof![Just(""), Just("A"), Just("a\0"), Just("../a")];
    prop_oneof![8 => valid, 1 => invalid].prop_map(String::from)
}

fn unix() -> impl Strategy<Value = Option<String>> {
    option::of(prop_oneof![Just("ada"), Just("root"), Just("0"), Just("a b")].prop_map(Into::into))
}

fn grants() -> impl Strategy<Value = Vec<Grant>> {
    let role = prop_oneof![
        1 => Just(Role::Viewer),
        1 => Just(Role::User),
        1 => Just(Role::Operator),
        2 => Just(Role::Admin),
    ];
    let grant = (option::of(id().prop_map(WorkspaceId)), role)
        .prop_map(|(workspace, role)| Grant { workspace, role });
    vec(grant, 0..3)
}

fn token() -> impl Strategy<Value = TokenId> {
    (0..6u128).prop_map(TokenId::from_u128)
}

fn secret_sha256() -> impl Strategy<Value = [u8; 32]> {
    prop_oneof![4 => Just([1; 32]), 1 => Just([2; 32])]
}

fn scope() -> impl Strategy<Value = Scope> {
    prop_oneof![
        id().prop_map(|id| Scope::Join(PoolId(id))),
        id().prop_map(|id| Scope::Login(PrincipalId(id))),
        Just(Scope::Member),
        id().prop_map(|id| Scope::Renew(NodeId(id))),
    ]
}

fn access() -> impl Strategy<Value = Command> {
    let user = || id().prop_map(PrincipalId);
    let workspace = || id().prop_map(WorkspaceId);
    let lifetime_ms = prop_oneof![Just(0), 1..5_000u64, Just(u64::MAX)];
    prop_oneof![
        3 => (name(), unix(), grants()).prop_map(|(name, unix_login, grants)| {
            Access::AddUser { name, unix: unix_login, grants }
        }),
        3 => (user(), unix(), grants()).prop_map(|(user, unix_login, grants)| {
            Access::SetUser { user, unix: unix_login, grants }
        }),
        2 => (user(), any::<bool>())
            .prop_map(|(user, is_disabled)| Access::DisableUser { user, disabled: is_disabled }),
        1 => user().prop_map(Access::RevokeUser),
        4 => (token(), secret_sha256(), scope(), lifetime_ms).prop_map(
            |(token, secret_sha256, scope, lifetime_ms)| {
                Access::AddToken { token, secret_sha256, scope, life_ms: lifetime_ms }
            }
        ),
        1 => token().prop_map(Access::DropToken),
        2 => (token(), secret_sha256())
            .prop_map(|(token, secret_sha256)| Access::RedeemLogin { token, secret_sha256 }),
        1 => (vec(0..3u8, 0..2), any::<u64>()).prop_map(|(serial, expires_wall_ms)| {
            Access::Revoke { serial, reason: "lost".into(), expires_wall_ms }
        }),
        2 => (workspace(), name(), vec(any::<u8>(), 0..3), 0..4u32).prop_map(
            |(workspace, name, ciphertext, version)| {
                Access::PutSecret { workspace, name, ciphertext, version }
            }
        ),
        1 => (workspace(), name())
            .prop_map(|(workspace, name)| Access::DropSecret { workspace, name }),
        2 => (token(), secret_sha256(), 0..3u8, name(), 0..2u32).prop_map(
            |(token, secret_sha256, key_byte, address, level)| {
                let key_sha256 = [key_byte; 32];
                let level_max = FeatureLevel(level);
                Access::JoinMember { token, secret_sha256, key_sha256, address, level_max }
            }
        ),
    ]
    .prop_map(Command::Access)
}

fn queue_change() -> impl Strategy<Value = QueueChange> {
    let time_limit_ms = || option::of(prop_oneof![0..3u64, Just(u64::MAX)]);
    let pools = vec(id().prop_map(PoolId), 0..2);
    (-1_100..1_100i32, pools, -1_100..1_100i32, time_limit_ms(), time_limit_ms()).prop_map(
        |(priority, pools, job_priority_max, default_ms, max_ms)| QueueChange {
            priority,
            pools,
            job_priority_max,
            time_limit_default_ms: default_ms,
            time_limit_max_ms: max_ms,
            ..QueueChange::default()
        },
    )
}

fn pool_change() -> impl Strategy<Value = PoolChange> {
    let lease_ms = prop_oneof![Just(0), Just(1), Just(3_000), Just(u64::MAX)];
    let volume = (id(), name()).prop_map(|(id, name)| PoolMount {
        workspace: WorkspaceId(id),
        name,
        path: "/data".into(),
    });
    (lease_ms, option::of(vec(volume, 0..2))).prop_map(|(lease_ms, volumes)| PoolChange {
        lease_ms,
        fence_ms: lease_ms.checked_mul(10),
        mounts: volumes,
        ..PoolChange::default()
    })
}

fn setup() -> impl Strategy<Value = Setup> {
    let script = prop_oneof![Just(""), Just("true")];
    let variables = prop_oneof![Just(vec![]), Just(vec![("A".to_string(), String::new()); 2])];
    (script, variables, 999..1_002u64).prop_map(|(script, variables, timeout_ms)| Setup {
        command: script.into(),
        variables,
        timeout_ms,
    })
}

fn limit() -> impl Strategy<Value = (LimitScope, Option<HolderLimit>)> {
    let scope = (id(), 0..4u8).prop_map(|(id, kind)| match kind {
        0 => LimitScope::Queue(QueueId(id)),
        1 => LimitScope::Workspace(WorkspaceId(id)),
        2 => LimitScope::Owner(PrincipalId(id)),
        _ => LimitScope::EachOwner(QueueId(id)),
    });
    let limits =
        option::of(0..3u64).prop_map(|jobs| HolderLimit { jobs, ..HolderLimit::default() });
    (scope, option::of(limits))
}

fn holder() -> impl Strategy<Value = Command> {
    let workspace = || id().prop_map(WorkspaceId);
    let volume_id = || id().prop_map(MountId);
    let pool = || id().prop_map(PoolId);
    let queue = || id().prop_map(QueueId);
    let ssh_volume = r#"{"kind":"ssh","source":"a@b:/c","secret":"a"}"#;
    let definition_text =
        move || prop_oneof![Just("nfs".to_string()), Just(ssh_volume.to_string())];
    prop_oneof![
        name().prop_map(Holder::AddWorkspace),
        workspace().prop_map(Holder::RemoveWorkspace),
        (name(), pool_change()).prop_map(|(name, config)| Holder::AddPool(name, config)),
        (pool(), pool_change()).prop_map(|(id, config)| Holder::SetPool(id, config)),
        pool().prop_map(Holder::RemovePool),
        (name(), queue_change()).prop_map(|(name, config)| Holder::AddQueue(name, config)),
        (queue(), queue_change()).prop_map(|(id, config)| Holder::SetQueue(id, config)),
        queue().prop_map(Holder::RemoveQueue),
        limit().prop_map(|(scope, limits)| Holder::SetLimit(scope, limits)),
        (name(), option::of(definition_text()))
            .prop_map(|(name, value)| Holder::SetSetting(name, value)),
        (workspace(), name(), definition_text()).prop_map(|(workspace, name, definition)| {
            Holder::AddMount { workspace, name, definition }
        }),
        (volume_id(), definition_text())
            .prop_map(|(id, definition)| Holder::SetMount(id, definition)),
        volume_id().prop_map(Holder::RemoveMount),
        (pool(), option::of(setup())).prop_map(|(id, setup)| Holder::SetSetup(id, setup)),
    ]
    .prop_map(Command::Holder)
}

fn cluster() -> impl Strategy<Value = Command> {
    let members = || btree_set((0..12u64).prop_map(MemberId), 0..11);
    prop_oneof![
        (name(), unix()).prop_map(|(admin_name, unix_login)| {
            let cluster = ClusterId::from_u128(9);
            Cluster::Initialise { cluster, admin: admin_name, unix: unix_login }
        }),
        Just(Cluster::LeaderStarted),
        (0..4u32, 0..5_000u64).prop_map(|(incarnation, backup_age_ms)| {
            Cluster::Restored { incarnation: Incarnation(incarnation), after_ms: backup_age_ms }
        }),
        (0..4u32, members()).prop_map(|(level, supported_by)| {
            Cluster::RaiseFeatureLevel(Raise { understood_by: supported_by, ..raise_to(level) })
        }),
        (members(), option::of(members()))
            .prop_map(|(voters, next_voters)| Cluster::Members { voters, joint: next_voters }),
        (0..12u64).prop_map(|id| Cluster::MemberLeft(MemberId(id))),
        (0..2u64).prop_map(|set_number| Cluster::CallRoll { after: set_number }),
        (0..12u64).prop_map(|id| Cluster::AddMember(MemberId(id))),
        (0..12u64).prop_map(|id| Cluster::RemoveMember(MemberId(id))),
    ]
    .prop_map(Command::Cluster)
}

fn node() -> impl Strategy<Value = Command> {
    let node = || id().prop_map(NodeId);
    prop_oneof![
        2 => (token(), secret_sha256(), name()).prop_map(|(token, secret_sha256, name)| {
            let inventory = inventory(&name, 2, &["h100"], 1);
            NodeCommand::Join { token, secret_sha256, name, inventory }
        }),
        1 => (node(), any::<u64>()).prop_map(|(node, random_bits)| {
            let delay_ms = random_bits >> 40;
            let schedule = DrainPlan { in_ms: delay_ms, deadline_ms: None, reason: String::new() };
            NodeCommand::Drain { node, plan: schedule }
        }),
        1 => node().prop_map(NodeCommand::Undrain),
        1 => node().prop_map(NodeCommand::ConfirmDead),
        1 => node().prop_map(NodeCommand::Remove),
        1 => (node(), 0..900_000u64)
            .prop_map(|(node, duration_ms)| NodeCommand::Maintenance { node, for_ms: duration_ms }),
        1 => (node(), 0..900_000u64)
            .prop_map(|(node, duration_ms)| NodeCommand::GoesDown { node, for_ms: duration_ms }),
        1 => node().prop_map(NodeCommand::Back),
    ]
    .prop_map(Command::Node)
}

fn job() -> impl Strategy<Value = Command> {
    let job = || id().prop_map(|id| JobId(id.into()));
    let submit = (id(), id(), option::of(name()), option::of(id())).prop_map(
        |(workspace, queue, experiment, pool)| {
            let mut compiled = single();
            compiled.shape.pool = pool.map(PoolId);
            let workspace = WorkspaceId(workspace);
            let queue = QueueId(queue);
            let submission =
                Submit { workspace, queue, experiment, plan: compiled, spec: "{}".into() };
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

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![4 => access(), 4 => holder(), 1 => cluster(), 2 => node(), 2 => job()]
}

/// A random actor, or usually `None` for an authorized one, so that enough commands are accepted.
fn actor() -> impl Strategy<Value = Option<Actor>> {
    let random_actor = prop_oneof![
        Just(Actor::Leader),
        Just(Actor::Bearer),
        id().prop_map(|id| Actor::User(PrincipalId(id))),
        id().prop_map(|id| Actor::Node(NodeId(id))),
    ];
    prop_oneof![3 => Just(None), 1 => random_actor.prop_map(Some)]
}

/// The kind of actor that may issue the command.
fn authorized_actor(command: &Command) -> Actor {
    let admin = Actor::User(PrincipalId(0));
    match command {
        Command::Cluster(Cluster::AddMember(_) | Cluster::RemoveMember(_)) => admin,
        Command::Cluster(_) => Actor::Leader,
        Command::Access(Access::RedeemLogin { .. } | Access::JoinMember { .. }) => Actor::Bearer,
        Command::Node(NodeCommand::Join { .. }) => Actor::Bearer,
        _ => admin,
    }
}

/// The encoded state, without its log position, clock and hashes.
fn tables(state: &State) -> Vec<u8> {
    let blank = State::default();
    let mut state = state.clone();
    state.applied = blank.applied;
    state.clock = blank.clock;
    state.digest = blank.digest;
    state.history_hash = 0;
    state.to_bytes()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_refused_command_changes_nothing(
        steps in vec((actor(), command(), any::<bool>(), 0..2_000u64), 1..60),
        // In some cases, provisioning commands replace the steps that have seeds here.
        provisioning_seeds in option::weighted(0.3, vec(option::of(any::<[u8; 4]>()), 60)),
    ) {
        let mut cluster = Lab::new();
        if provisioning_seeds.is_some() {
            arbitrary::add_pools(&mut cluster);
        }
        for (index, (actor, command, has_request_id, delay_ms)) in steps.into_iter().enumerate() {
            // Fire due timers first, since they would also fire with a rejected command.
            cluster.wait(delay_ms);
            let tables_before = tables(&cluster.state);
            let step_seeds = provisioning_seeds.as_ref().and_then(|seeds| seeds[index]);
            let (default_actor, command) = match step_seeds {
                Some(seeds) => arbitrary::command(&cluster, seeds),
                None => (authorized_actor(&command), command),
            };
            let actor = actor.unwrap_or(default_actor);
            let request_id = has_request_id.then(|| cluster.request());
            let applied = cluster.apply(actor, request_id, command.clone());
            if let Err(rejection) = applied.reply {
                let is_unchanged = tables(&cluster.state) == tables_before;
                prop_assert!(is_unchanged, "{:?} by {:?}: {}", command, actor, rejection);
                prop_assert!(applied.events.is_empty(), "{:?}: {:?}", command, applied.events);
            }
        }
    }
}
