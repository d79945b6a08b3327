//! Permissions of calls: who may make which, one row for each; whatever has no row is refused.
//!
//! This is checked first. What a call is about (which job, whose, in which workspace) is judged
//! where it is read, and by apply where it is changed.

use yard_core::command::Role;

/// What a caller must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Anybody; a token in the request says the rest.
    Token,
    /// A user, whatever it may do.
    User,
    /// A user with this role, or a higher one, in some workspace.
    Somewhere(Role),
    /// A user with this role, or a higher one, in the whole cluster.
    Cluster(Role),
    /// The agent of a node, for that node alone, or a user with this role in the whole cluster.
    AgentOrCluster(Role),
    /// The agent of a node.
    Agent,
    /// A member.
    Member,
    /// A service.
    Service,
    /// A user or a service.
    UserOrService,
    /// Anybody with a certificate, except a service.
    Known,
}

use Permission::{
    Agent, AgentOrCluster, Cluster, Known, Member, Service, Somewhere, Token, User, UserOrService,
};
use Role::{Admin, Operator, Viewer};

/// The rows, sorted by path.
pub(crate) const PERMISSIONS: &[(&str, Permission)] = &[
    ("/grpc.health.v1.Health/Check", Token),
    ("/grpc.health.v1.Health/List", Known),
    ("/grpc.health.v1.Health/Watch", Known),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Known),
    ("/yard.internal.v1.AgentService/Control", Agent),
    ("/yard.internal.v1.AgentService/CopyLogs", Agent),
    ("/yard.internal.v1.AgentService/Data", Agent),
    ("/yard.internal.v1.AgentService/DescribeInput", Agent),
    ("/yard.internal.v1.AgentService/FetchTree", Agent),
    ("/yard.internal.v1.AgentService/Join", Token),
    ("/yard.internal.v1.AgentService/ListInput", Agent),
    ("/yard.internal.v1.AgentService/PinImage", Agent),
    ("/yard.internal.v1.AgentService/PutMetrics", Agent),
    ("/yard.internal.v1.AgentService/PutOutput", Agent),
    ("/yard.internal.v1.AgentService/Reach", Agent),
    ("/yard.internal.v1.AgentService/ReadInput", Agent),
    ("/yard.internal.v1.AgentService/RegistryLogin", Agent),
    ("/yard.internal.v1.AgentService/Relay", Agent),
    ("/yard.internal.v1.AgentService/Renew", Agent),
    ("/yard.internal.v1.AgentService/RenewCertificate", Agent),
    ("/yard.internal.v1.AgentService/RenewStream", Agent),
    ("/yard.internal.v1.AgentService/Secrets", Agent),
    ("/yard.internal.v1.InstanceService/Attach", Service),
    ("/yard.internal.v1.MemberService/About", Member),
    ("/yard.internal.v1.MemberService/Append", Member),
    ("/yard.internal.v1.MemberService/AppendStream", Member),
    ("/yard.internal.v1.MemberService/CallAgent", Member),
    ("/yard.internal.v1.MemberService/Compare", Member),
    ("/yard.internal.v1.MemberService/FetchHistory", Member),
    ("/yard.internal.v1.MemberService/Forward", Member),
    ("/yard.internal.v1.MemberService/ForwardRead", Member),
    ("/yard.internal.v1.MemberService/ForwardStream", Member),
    ("/yard.internal.v1.MemberService/HoldTree", Member),
    ("/yard.internal.v1.MemberService/Inventory", Member),
    ("/yard.internal.v1.MemberService/Join", Token),
    ("/yard.internal.v1.MemberService/PreVote", Member),
    ("/yard.internal.v1.MemberService/PutPack", Member),
    ("/yard.internal.v1.MemberService/ReadHistory", Member),
    ("/yard.internal.v1.MemberService/ReadIndex", Member),
    ("/yard.internal.v1.MemberService/ReadLogCopy", Member),
    ("/yard.internal.v1.MemberService/ReadOutput", Member),
    ("/yard.internal.v1.MemberService/Recall", Member),
    ("/yard.internal.v1.MemberService/RenewCertificate", Member),
    ("/yard.internal.v1.MemberService/Repair", Member),
    ("/yard.internal.v1.MemberService/SealingKey", Member),
    ("/yard.internal.v1.MemberService/Snapshot", Member),
    ("/yard.internal.v1.MemberService/Sweep", Member),
    ("/yard.internal.v1.MemberService/TransferLeader", Member),
    ("/yard.internal.v1.MemberService/Vote", Member),
    // Agents serve it, and no member.
    ("/yard.internal.v1.PeerService/Fetch", Agent),
    ("/yard.internal.v1.PeerService/FetchBlob", Agent),
    ("/yard.internal.v1.PeerService/Link", Agent),
    ("/yard.internal.v1.PeerService/Vouch", Agent),
    ("/yard.v1.ClusterService/AddMember", Cluster(Admin)),
    ("/yard.v1.ClusterService/CreateMemberToken", Cluster(Admin)),
    ("/yard.v1.ClusterService/DecommissionMember", Cluster(Admin)),
    ("/yard.v1.ClusterService/Events", Cluster(Viewer)),
    ("/yard.v1.ClusterService/RaiseFeatureLevel", Cluster(Admin)),
    ("/yard.v1.ClusterService/RemoveMember", Cluster(Admin)),
    ("/yard.v1.ClusterService/ReplicationStatus", Cluster(Viewer)),
    ("/yard.v1.ClusterService/SaveBackup", Cluster(Admin)),
    ("/yard.v1.ClusterService/SaveSnapshot", Cluster(Admin)),
    ("/yard.v1.ClusterService/Status", User),
    ("/yard.v1.ClusterService/TransferLeader", Cluster(Operator)),
    ("/yard.v1.ClusterService/Usage", Somewhere(Viewer)),
    ("/yard.v1.CodeService/Upload", Somewhere(Role::User)),
    ("/yard.v1.HistoryService/ListAudit", Somewhere(Viewer)),
    ("/yard.v1.HistoryService/ListExperiments", Somewhere(Viewer)),
    ("/yard.v1.HistoryService/Usage", Somewhere(Viewer)),
    ("/yard.v1.HolderService/ConfigurePool", Cluster(Operator)),
    ("/yard.v1.HolderService/CreatePool", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateQueue", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateReservation", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateWorkspace", Cluster(Admin)),
    ("/yard.v1.HolderService/GetPool", Somewhere(Viewer)),
    ("/yard.v1.HolderService/GetQueue", Somewhere(Viewer)),
    ("/yard.v1.HolderService/GetReferences", Somewhere(Viewer)),
    ("/yard.v1.HolderService/GetScheduling", Somewhere(Viewer)),
    ("/yard.v1.HolderService/GetWorkspace", Somewhere(Viewer)),
    ("/yard.v1.HolderService/ListExperiments", Somewhere(Viewer)),
    ("/yard.v1.HolderService/ListLimits", Cluster(Viewer)),
    ("/yard.v1.HolderService/ListPools", Somewhere(Viewer)),
    ("/yard.v1.HolderService/ListQueues", Somewhere(Viewer)),
    ("/yard.v1.HolderService/ListSettings", Cluster(Viewer)),
    ("/yard.v1.HolderService/ListWorkspaces", Somewhere(Viewer)),
    ("/yard.v1.HolderService/RemovePool", Cluster(Operator)),
    ("/yard.v1.HolderService/RemoveQueue", Cluster(Operator)),
    ("/yard.v1.HolderService/RemoveReservation", Cluster(Operator)),
    ("/yard.v1.HolderService/RemoveWorkspace", Cluster(Admin)),
    ("/yard.v1.HolderService/SetLimit", Cluster(Operator)),
    ("/yard.v1.HolderService/SetPool", Cluster(Operator)),
    // What it sets runs as root where agents do.
    ("/yard.v1.HolderService/SetPoolSetup", Cluster(Admin)),
    ("/yard.v1.HolderService/SetQueue", Cluster(Operator)),
    ("/yard.v1.HolderService/SetQueueCapacityOrder", Cluster(Operator)),
    ("/yard.v1.HolderService/SetQueuePolicy", Cluster(Operator)),
    ("/yard.v1.HolderService/SetScheduler", Cluster(Operator)),
    ("/yard.v1.HolderService/SetSetting", Cluster(Admin)),
    ("/yard.v1.HolderService/SetShare", Cluster(Operator)),
    ("/yard.v1.ImageService/List", Cluster(Operator)),
    ("/yard.v1.ImageService/ListLogins", Cluster(Operator)),
    ("/yard.v1.ImageService/Pull", Cluster(Operator)),
    ("/yard.v1.ImageService/Remove", Cluster(Operator)),
    ("/yard.v1.ImageService/SetLogin", Cluster(Operator)),
    ("/yard.v1.InteractiveService/Checkpoint", Somewhere(Role::User)),
    ("/yard.v1.InteractiveService/Exec", Somewhere(Role::User)),
    ("/yard.v1.InteractiveService/Forward", Somewhere(Role::User)),
    ("/yard.v1.JobService/Adjust", Somewhere(Role::User)),
    ("/yard.v1.JobService/Attempts", Somewhere(Viewer)),
    ("/yard.v1.JobService/Cancel", Somewhere(Role::User)),
    ("/yard.v1.JobService/Explain", Somewhere(Viewer)),
    ("/yard.v1.JobService/Get", Somewhere(Viewer)),
    ("/yard.v1.JobService/Hold", Somewhere(Role::User)),
    ("/yard.v1.JobService/List", Somewhere(Viewer)),
    ("/yard.v1.JobService/ListFiles", Somewhere(Role::User)),
    ("/yard.v1.JobService/ListOutputs", Somewhere(Viewer)),
    ("/yard.v1.JobService/ListTasks", Somewhere(Viewer)),
    ("/yard.v1.JobService/Logs", Somewhere(Viewer)),
    ("/yard.v1.JobService/ReadFile", Somewhere(Role::User)),
    ("/yard.v1.JobService/Release", Somewhere(Role::User)),
    ("/yard.v1.JobService/Remove", Somewhere(Role::User)),
    ("/yard.v1.JobService/Replace", Somewhere(Role::User)),
    ("/yard.v1.JobService/Requeue", Somewhere(Role::User)),
    ("/yard.v1.JobService/Resume", Somewhere(Role::User)),
    ("/yard.v1.JobService/Submit", Somewhere(Role::User)),
    ("/yard.v1.JobService/Suspend", Somewhere(Role::User)),
    ("/yard.v1.JobService/Watch", Somewhere(Viewer)),
    ("/yard.v1.JobService/WriteFiles", Somewhere(Role::User)),
    ("/yard.v1.MachineService/CheckPool", Cluster(Operator)),
    ("/yard.v1.MachineService/Get", Somewhere(Viewer)),
    ("/yard.v1.MachineService/List", Somewhere(Viewer)),
    ("/yard.v1.MachineService/ListVms", Cluster(Operator)),
    ("/yard.v1.MachineService/Remove", Cluster(Operator)),
    ("/yard.v1.MetricService/Latest", Somewhere(Viewer)),
    ("/yard.v1.MetricService/Read", Somewhere(Viewer)),
    ("/yard.v1.NodeService/Check", Cluster(Operator)),
    ("/yard.v1.NodeService/ConfirmDead", Cluster(Operator)),
    ("/yard.v1.NodeService/CreateJoinToken", Cluster(Operator)),
    ("/yard.v1.NodeService/Drain", Cluster(Operator)),
    ("/yard.v1.NodeService/Get", Somewhere(Viewer)),
    ("/yard.v1.NodeService/List", Somewhere(Viewer)),
    ("/yard.v1.NodeService/Maintenance", AgentOrCluster(Operator)),
    ("/yard.v1.NodeService/Remove", Cluster(Operator)),
    ("/yard.v1.NodeService/SetNotice", AgentOrCluster(Operator)),
    ("/yard.v1.NodeService/SetupLog", Cluster(Operator)),
    ("/yard.v1.NodeService/Undrain", Cluster(Operator)),
    ("/yard.v1.SampleService/Latest", Somewhere(Viewer)),
    ("/yard.v1.SecretService/List", Somewhere(Role::User)),
    ("/yard.v1.SecretService/Remove", Somewhere(Admin)),
    ("/yard.v1.SecretService/Set", Somewhere(Admin)),
    ("/yard.v1.ServiceService/Add", Cluster(Admin)),
    ("/yard.v1.ServiceService/CreateToken", Cluster(Admin)),
    ("/yard.v1.ServiceService/List", Cluster(Operator)),
    ("/yard.v1.ServiceService/Remove", Cluster(Admin)),
    ("/yard.v1.SpendingService/GetCosts", Somewhere(Viewer)),
    ("/yard.v1.SpendingService/ListBudgets", Somewhere(Viewer)),
    ("/yard.v1.SpendingService/SetBudget", Cluster(Operator)),
    ("/yard.v1.UserService/Add", Cluster(Admin)),
    ("/yard.v1.UserService/CreateCredential", Cluster(Admin)),
    ("/yard.v1.UserService/CreateLoginToken", Cluster(Admin)),
    ("/yard.v1.UserService/CreateSessionToken", User),
    ("/yard.v1.UserService/Disable", Cluster(Admin)),
    ("/yard.v1.UserService/DropToken", Cluster(Operator)),
    ("/yard.v1.UserService/Get", User),
    ("/yard.v1.UserService/LinkSso", Cluster(Admin)),
    ("/yard.v1.UserService/List", Cluster(Operator)),
    ("/yard.v1.UserService/Login", Token),
    ("/yard.v1.UserService/RenewCertificate", UserOrService),
    ("/yard.v1.UserService/Revoke", Cluster(Admin)),
    ("/yard.v1.UserService/Set", Cluster(Admin)),
    ("/yard.v1.UserService/SetSso", Cluster(Admin)),
    ("/yard.v1.UserService/SignIn", Service),
    ("/yard.v1.UserService/WhoAmI", User),
    ("/yard.v1.VolumeService/Create", Cluster(Operator)),
    ("/yard.v1.VolumeService/List", Somewhere(Role::User)),
    ("/yard.v1.VolumeService/ListFileServers", Somewhere(Role::User)),
    ("/yard.v1.VolumeService/Remove", Cluster(Operator)),
    ("/yard.v1.VolumeService/Set", Cluster(Operator)),
];

/// The row of a call.
pub(crate) fn permission(path: &str) -> Option<Permission> {
    let at = PERMISSIONS.binary_search_by(|(row, _)| (*row).cmp(path)).ok()?;
    Some(PERMISSIONS[at].1)
}

/// Calls that keep no other call of their user waiting: those that a machine answers, which may
/// hang, and those whose request goes on while they are answered.
const BESIDE: &[&str] = &[
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/yard.internal.v1.InstanceService/Attach",
    "/yard.v1.CodeService/Upload",
    "/yard.v1.InteractiveService/Checkpoint",
    "/yard.v1.InteractiveService/Exec",
    "/yard.v1.InteractiveService/Forward",
    "/yard.v1.JobService/ListFiles",
    "/yard.v1.JobService/ListOutputs",
    "/yard.v1.JobService/Logs",
    "/yard.v1.JobService/ReadFile",
    "/yard.v1.JobService/Remove",
    "/yard.v1.JobService/WriteFiles",
    "/yard.v1.MachineService/ListVms",
    "/yard.v1.NodeService/SetupLog",
    "/yard.v1.SampleService/Latest",
];

/// Whether a call waits until others of its user were answered.
pub(crate) fn takes_a_turn(path: &str) -> bool {
    !BESIDE.contains(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_has_a_row_and_every_row_a_call() {
        let calls = yard_proto::rpcs();
        let missing: Vec<_> = calls.iter().filter(|rpc| permission(&rpc.path).is_none()).collect();
        assert!(missing.is_empty(), "no row in TABLE: {missing:#?}");
        let ours = PERMISSIONS.iter().filter(|(path, _)| path.starts_with("/yard."));
        for (path, _) in ours {
            assert!(calls.iter().any(|rpc| rpc.path == *path), "no such call: {path}");
        }
        assert!(
            PERMISSIONS.windows(2).all(|pair| pair[0].0 < pair[1].0),
            "PERMISSIONS must be sorted"
        );
        assert_eq!(permission("/yard.v1.JobService/Nothing"), None);
        assert!(BESIDE.iter().all(|path| permission(path).is_some()));
    }

    #[test]
    fn who_takes_a_turn_has_a_request_that_ends() {
        let streams = yard_proto::rpcs().into_iter().filter(|rpc| rpc.client_streams);
        let of_users = streams.filter(|rpc| rpc.is_public());
        let turns: Vec<_> = of_users.filter(|rpc| takes_a_turn(&rpc.path)).collect();
        assert!(turns.is_empty(), "it would wait for its own answer: {turns:#?}");
    }

    #[test]
    fn users_have_no_row_among_the_internal_calls_and_nobody_else_among_the_public_ones() {
        for rpc in yard_proto::rpcs() {
            let fits = match permission(&rpc.path).unwrap() {
                Permission::Token => true,
                Permission::User
                | Permission::UserOrService
                | Permission::Somewhere(_)
                | Permission::Cluster(_)
                | Permission::AgentOrCluster(_) => rpc.is_public(),
                Permission::Service if rpc.path == "/yard.v1.UserService/SignIn" => true,
                Permission::Agent | Permission::Member | Permission::Service => !rpc.is_public(),
                Permission::Known => false,
            };
            assert!(fits, "{}", rpc.path);
        }
    }
}
