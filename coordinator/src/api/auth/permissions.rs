//! The permission table, which has one row per RPC. An RPC without a row is refused.
//!
//! The table is checked first. Access to a specific object (which job, whose, in which workspace)
//! is checked later: by the handler for reads, and by `State::apply` for writes.

use yard_core::command::Role;

/// The kind of caller that an RPC requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Any caller, even without a certificate. Where the RPC needs a login or join token, its
    /// handler checks that token.
    Anonymous,
    /// Any user, regardless of role.
    AnyUser,
    /// A user with this role, or a higher one, in at least one workspace.
    AnyWorkspace(Role),
    /// A user with this role, or a higher one, in the whole cluster.
    Cluster(Role),
    /// The agent of the node that the request is about, or a user with this role in the whole
    /// cluster.
    AgentOrClusterRole(Role),
    /// The agent of a node.
    Agent,
    /// A coordinator.
    Coordinator,
    /// A service identity, such as that of the provider or the portal.
    Service,
    /// A user or a service.
    UserOrService,
    /// Any caller with a certificate, except a service.
    AuthenticatedNonService,
}

use Permission::{
    Agent, AgentOrClusterRole, Anonymous, AnyUser, AnyWorkspace, AuthenticatedNonService, Cluster,
    Coordinator, Service, UserOrService,
};
use Role::{Admin, Operator, Viewer};

/// The permission of each RPC, sorted by path for binary search.
pub(crate) const PERMISSIONS: &[(&str, Permission)] = &[
    ("/grpc.health.v1.Health/Check", Anonymous),
    ("/grpc.health.v1.Health/List", AuthenticatedNonService),
    ("/grpc.health.v1.Health/Watch", AuthenticatedNonService),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", AuthenticatedNonService),
    ("/yard.internal.v1.AgentService/Control", Agent),
    ("/yard.internal.v1.AgentService/CopyLogs", Agent),
    ("/yard.internal.v1.AgentService/Data", Agent),
    ("/yard.internal.v1.AgentService/DescribeInput", Agent),
    ("/yard.internal.v1.AgentService/FetchPackages", Agent),
    ("/yard.internal.v1.AgentService/FetchPySpy", Agent),
    ("/yard.internal.v1.AgentService/FetchTree", Agent),
    ("/yard.internal.v1.AgentService/FetchUv", Agent),
    ("/yard.internal.v1.AgentService/FindTreePeer", Agent),
    ("/yard.internal.v1.AgentService/GetResumePlan", Agent),
    ("/yard.internal.v1.AgentService/Join", Anonymous),
    ("/yard.internal.v1.AgentService/ListInput", Agent),
    ("/yard.internal.v1.AgentService/ListInputTree", Agent),
    ("/yard.internal.v1.AgentService/LocateInputChunk", Agent),
    ("/yard.internal.v1.AgentService/LocateTree", Agent),
    ("/yard.internal.v1.AgentService/OfferInterruptedPart", Agent),
    ("/yard.internal.v1.AgentService/PinImage", Agent),
    ("/yard.internal.v1.AgentService/PinPackages", Agent),
    ("/yard.internal.v1.AgentService/PresignCheckpointChunk", Agent),
    ("/yard.internal.v1.AgentService/PutMetrics", Agent),
    ("/yard.internal.v1.AgentService/PutOutput", Agent),
    ("/yard.internal.v1.AgentService/PutTree", Agent),
    ("/yard.internal.v1.AgentService/Reach", Agent),
    ("/yard.internal.v1.AgentService/ReadBatchCopy", Agent),
    ("/yard.internal.v1.AgentService/ReadCheckpointPart", Agent),
    ("/yard.internal.v1.AgentService/ReadInput", Agent),
    ("/yard.internal.v1.AgentService/ReadInputFiles", Agent),
    ("/yard.internal.v1.AgentService/ReadTree", Agent),
    ("/yard.internal.v1.AgentService/RegistryLogin", Agent),
    ("/yard.internal.v1.AgentService/Relay", Agent),
    ("/yard.internal.v1.AgentService/Renew", Agent),
    ("/yard.internal.v1.AgentService/RenewCertificate", Agent),
    ("/yard.internal.v1.AgentService/RenewStream", Agent),
    ("/yard.internal.v1.AgentService/ReportCheckpointEvent", Agent),
    ("/yard.internal.v1.AgentService/ReportSurvivingParts", Agent),
    ("/yard.internal.v1.AgentService/Secrets", Agent),
    ("/yard.internal.v1.InstanceService/Attach", Service),
    ("/yard.internal.v1.MemberService/About", Coordinator),
    ("/yard.internal.v1.MemberService/Append", Coordinator),
    ("/yard.internal.v1.MemberService/AppendStream", Coordinator),
    ("/yard.internal.v1.MemberService/CallAgent", Coordinator),
    ("/yard.internal.v1.MemberService/Compare", Coordinator),
    ("/yard.internal.v1.MemberService/CopyTree", Coordinator),
    ("/yard.internal.v1.MemberService/FetchHistory", Coordinator),
    ("/yard.internal.v1.MemberService/Forward", Coordinator),
    ("/yard.internal.v1.MemberService/ForwardRead", Coordinator),
    ("/yard.internal.v1.MemberService/ForwardStream", Coordinator),
    ("/yard.internal.v1.MemberService/HoldTree", Coordinator),
    ("/yard.internal.v1.MemberService/Inventory", Coordinator),
    ("/yard.internal.v1.MemberService/Join", Anonymous),
    ("/yard.internal.v1.MemberService/PreVote", Coordinator),
    ("/yard.internal.v1.MemberService/PutPack", Coordinator),
    ("/yard.internal.v1.MemberService/ReadHistory", Coordinator),
    ("/yard.internal.v1.MemberService/ReadIndex", Coordinator),
    ("/yard.internal.v1.MemberService/ReadLogCopy", Coordinator),
    ("/yard.internal.v1.MemberService/ReadOutput", Coordinator),
    ("/yard.internal.v1.MemberService/Recall", Coordinator),
    ("/yard.internal.v1.MemberService/RenewCertificate", Coordinator),
    ("/yard.internal.v1.MemberService/Repair", Coordinator),
    ("/yard.internal.v1.MemberService/SealingKey", Coordinator),
    ("/yard.internal.v1.MemberService/Snapshot", Coordinator),
    ("/yard.internal.v1.MemberService/Sweep", Coordinator),
    ("/yard.internal.v1.MemberService/TransferLeader", Coordinator),
    ("/yard.internal.v1.MemberService/Vote", Coordinator),
    // Only agents serve `PeerService`; coordinators do not.
    ("/yard.internal.v1.PeerService/FetchBlob", Agent),
    ("/yard.internal.v1.PeerService/FetchCheckpointPart", Agent),
    ("/yard.internal.v1.PeerService/FetchSegment", Agent),
    ("/yard.internal.v1.PeerService/Link", Agent),
    ("/yard.internal.v1.PeerService/Vouch", Agent),
    ("/yard.v1.ClusterService/AddMember", Cluster(Admin)),
    ("/yard.v1.ClusterService/CheckBucket", Cluster(Admin)),
    ("/yard.v1.ClusterService/CreateMemberToken", Cluster(Admin)),
    ("/yard.v1.ClusterService/DecommissionMember", Cluster(Admin)),
    ("/yard.v1.ClusterService/Events", Cluster(Viewer)),
    ("/yard.v1.ClusterService/RaiseFeatureLevel", Cluster(Admin)),
    ("/yard.v1.ClusterService/RemoveMember", Cluster(Admin)),
    ("/yard.v1.ClusterService/ReplicationStatus", Cluster(Viewer)),
    ("/yard.v1.ClusterService/SaveBackup", Cluster(Admin)),
    ("/yard.v1.ClusterService/Status", AnyUser),
    ("/yard.v1.ClusterService/TransferLeader", Cluster(Operator)),
    ("/yard.v1.ClusterService/Usage", AnyWorkspace(Viewer)),
    ("/yard.v1.CodeService/Upload", AnyWorkspace(Role::User)),
    ("/yard.v1.DataService/Evacuate", Cluster(Operator)),
    ("/yard.v1.DataService/List", AnyWorkspace(Role::User)),
    ("/yard.v1.DataService/NameOutput", AnyWorkspace(Role::User)),
    ("/yard.v1.DataService/Put", AnyWorkspace(Role::User)),
    ("/yard.v1.DataService/Remove", AnyWorkspace(Role::User)),
    ("/yard.v1.DataService/Usage", AnyWorkspace(Role::User)),
    ("/yard.v1.FileService/ListTree", AnyWorkspace(Role::User)),
    ("/yard.v1.FileService/ReadFiles", AnyWorkspace(Role::User)),
    ("/yard.v1.HistoryService/GetGoodput", AnyWorkspace(Viewer)),
    ("/yard.v1.HistoryService/ListAudit", AnyWorkspace(Viewer)),
    ("/yard.v1.HistoryService/ListExperiments", AnyWorkspace(Viewer)),
    ("/yard.v1.HistoryService/Usage", AnyWorkspace(Viewer)),
    // `HolderService` manages pools, queues and workspaces.
    ("/yard.v1.HolderService/ChangePool", Cluster(Operator)),
    ("/yard.v1.HolderService/ConfigurePool", Cluster(Operator)),
    ("/yard.v1.HolderService/CreatePool", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateQueue", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateRecurringReservation", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateReservation", Cluster(Operator)),
    ("/yard.v1.HolderService/CreateWorkspace", Cluster(Admin)),
    ("/yard.v1.HolderService/EnableRecommendedRules", Cluster(Operator)),
    ("/yard.v1.HolderService/GetPool", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/GetQueue", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/GetReferences", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/GetScheduling", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/GetWorkspace", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/ListExperiments", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/ListLimits", Cluster(Viewer)),
    ("/yard.v1.HolderService/ListPools", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/ListQueues", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/ListSettings", Cluster(Viewer)),
    ("/yard.v1.HolderService/ListWorkspaces", AnyWorkspace(Viewer)),
    ("/yard.v1.HolderService/RemovePool", Cluster(Operator)),
    ("/yard.v1.HolderService/RemoveQueue", Cluster(Operator)),
    ("/yard.v1.HolderService/RemoveReservation", Cluster(Operator)),
    ("/yard.v1.HolderService/RemoveWorkspace", Cluster(Admin)),
    ("/yard.v1.HolderService/SetLimit", Cluster(Operator)),
    ("/yard.v1.HolderService/SetModelGuarantee", Cluster(Operator)),
    ("/yard.v1.HolderService/SetModelLimit", Cluster(Operator)),
    ("/yard.v1.HolderService/SetPool", Cluster(Operator)),
    // Requires `Admin`, because the pool's setup runs as root wherever agents run as root.
    ("/yard.v1.HolderService/SetPoolSetup", Cluster(Admin)),
    ("/yard.v1.HolderService/SetQueue", Cluster(Operator)),
    ("/yard.v1.HolderService/SetQueueCapacityOrder", Cluster(Operator)),
    ("/yard.v1.HolderService/SetQueuePolicy", Cluster(Operator)),
    ("/yard.v1.HolderService/SetQueueRules", Cluster(Operator)),
    ("/yard.v1.HolderService/SetScheduler", Cluster(Operator)),
    ("/yard.v1.HolderService/SetSetting", Cluster(Admin)),
    ("/yard.v1.HolderService/SetShare", Cluster(Operator)),
    ("/yard.v1.ImageService/List", Cluster(Operator)),
    ("/yard.v1.ImageService/ListLogins", Cluster(Operator)),
    ("/yard.v1.ImageService/Pull", Cluster(Operator)),
    ("/yard.v1.ImageService/Remove", Cluster(Operator)),
    ("/yard.v1.ImageService/SetLogin", Cluster(Operator)),
    ("/yard.v1.InteractiveService/Checkpoint", AnyWorkspace(Role::User)),
    ("/yard.v1.InteractiveService/Exec", AnyWorkspace(Role::User)),
    ("/yard.v1.InteractiveService/Forward", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Adjust", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Attempts", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/Cancel", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Explain", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/ForceAdjust", Cluster(Operator)),
    ("/yard.v1.JobService/Get", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/Hold", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Kill", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/List", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/ListFiles", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/ListOutputs", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/ListSteps", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/ListTasks", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/Logs", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/ReadFile", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Release", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Remove", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Replace", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Requeue", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Resume", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Submit", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Suspend", AnyWorkspace(Role::User)),
    ("/yard.v1.JobService/Watch", AnyWorkspace(Viewer)),
    ("/yard.v1.JobService/WriteFiles", AnyWorkspace(Role::User)),
    ("/yard.v1.MachineService/CheckPool", Cluster(Operator)),
    ("/yard.v1.MachineService/Get", AnyWorkspace(Viewer)),
    ("/yard.v1.MachineService/List", AnyWorkspace(Viewer)),
    ("/yard.v1.MachineService/ListVms", Cluster(Operator)),
    ("/yard.v1.MachineService/Remove", Cluster(Operator)),
    ("/yard.v1.MetricService/Latest", AnyWorkspace(Viewer)),
    ("/yard.v1.MetricService/Read", AnyWorkspace(Viewer)),
    ("/yard.v1.NodeService/Check", Cluster(Operator)),
    ("/yard.v1.NodeService/ConfirmDead", Cluster(Operator)),
    ("/yard.v1.NodeService/CreateJoinToken", Cluster(Operator)),
    ("/yard.v1.NodeService/Drain", Cluster(Operator)),
    ("/yard.v1.NodeService/Forget", Cluster(Operator)),
    ("/yard.v1.NodeService/Get", AnyWorkspace(Viewer)),
    ("/yard.v1.NodeService/KillAttempts", Cluster(Operator)),
    ("/yard.v1.NodeService/List", AnyWorkspace(Viewer)),
    ("/yard.v1.NodeService/Maintenance", AgentOrClusterRole(Operator)),
    ("/yard.v1.NodeService/Remove", Cluster(Operator)),
    ("/yard.v1.NodeService/SetNotice", AgentOrClusterRole(Operator)),
    ("/yard.v1.NodeService/SetupLog", Cluster(Operator)),
    ("/yard.v1.NodeService/Undrain", Cluster(Operator)),
    ("/yard.v1.SampleService/Latest", AnyWorkspace(Viewer)),
    ("/yard.v1.SecretService/List", AnyWorkspace(Role::User)),
    ("/yard.v1.SecretService/ListPersonal", AnyUser),
    ("/yard.v1.SecretService/Remove", AnyWorkspace(Admin)),
    ("/yard.v1.SecretService/RemovePersonal", AnyUser),
    ("/yard.v1.SecretService/Set", AnyWorkspace(Admin)),
    ("/yard.v1.SecretService/SetPersonal", AnyWorkspace(Role::User)),
    ("/yard.v1.ServiceService/Add", Cluster(Admin)),
    ("/yard.v1.ServiceService/CreateToken", Cluster(Admin)),
    ("/yard.v1.ServiceService/List", Cluster(Operator)),
    ("/yard.v1.ServiceService/Remove", Cluster(Admin)),
    ("/yard.v1.SpendingService/GetCosts", AnyWorkspace(Viewer)),
    ("/yard.v1.SpendingService/ListBudgets", AnyWorkspace(Viewer)),
    ("/yard.v1.SpendingService/SetBudget", Cluster(Operator)),
    ("/yard.v1.UserService/Add", Cluster(Admin)),
    ("/yard.v1.UserService/CreateCredential", Cluster(Admin)),
    ("/yard.v1.UserService/CreateLoginToken", Cluster(Admin)),
    ("/yard.v1.UserService/CreateSessionToken", AnyUser),
    ("/yard.v1.UserService/Disable", Cluster(Admin)),
    ("/yard.v1.UserService/DropToken", Cluster(Operator)),
    ("/yard.v1.UserService/Get", AnyUser),
    ("/yard.v1.UserService/LinkSso", Cluster(Admin)),
    ("/yard.v1.UserService/List", Cluster(Operator)),
    ("/yard.v1.UserService/Login", Anonymous),
    ("/yard.v1.UserService/RenewCertificate", UserOrService),
    ("/yard.v1.UserService/Revoke", Cluster(Admin)),
    ("/yard.v1.UserService/Set", Cluster(Admin)),
    ("/yard.v1.UserService/SetSso", Cluster(Admin)),
    ("/yard.v1.UserService/SignIn", Service),
    ("/yard.v1.UserService/WhoAmI", AnyUser),
    ("/yard.v1.VolumeService/Create", Cluster(Operator)),
    ("/yard.v1.VolumeService/List", AnyWorkspace(Role::User)),
    ("/yard.v1.VolumeService/ListFileServers", AnyWorkspace(Role::User)),
    ("/yard.v1.VolumeService/Remove", Cluster(Operator)),
    ("/yard.v1.VolumeService/Set", Cluster(Operator)),
    ("/yard.v1.WatchdogService/GetStacks", AnyWorkspace(Role::User)),
    ("/yard.v1.WatchdogService/GetStraggler", AnyWorkspace(Role::User)),
];

/// The permission that the RPC at `path` requires. Returns `None` for an unknown RPC.
pub(crate) fn required_permission(path: &str) -> Option<Permission> {
    let row_index = PERMISSIONS.binary_search_by(|(row_path, _)| (*row_path).cmp(path)).ok()?;
    let (_, required) = PERMISSIONS[row_index];
    Some(required)
}

/// RPCs that are exempt from the per-user limit on concurrent calls. Some may hang, because they
/// wait for a node or a provider. The others stream their request while the response is sent.
const USER_LIMIT_EXEMPT_RPCS: &[&str] = &[
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/yard.internal.v1.InstanceService/Attach",
    "/yard.v1.CodeService/Upload",
    "/yard.v1.DataService/Evacuate",
    "/yard.v1.DataService/NameOutput",
    "/yard.v1.DataService/Put",
    "/yard.v1.FileService/ListTree",
    "/yard.v1.FileService/ReadFiles",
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

/// Whether an RPC counts toward its user's limit on concurrent calls, and so may have to wait.
pub(crate) fn counts_toward_user_limit(path: &str) -> bool {
    !USER_LIMIT_EXEMPT_RPCS.contains(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_exactly_one_row_per_rpc() {
        let rpcs = yard_proto::rpcs();
        let missing: Vec<_> =
            rpcs.iter().filter(|rpc| required_permission(&rpc.path).is_none()).collect();
        assert!(missing.is_empty(), "no row in PERMISSIONS: {missing:#?}");
        let yard_rows = PERMISSIONS.iter().filter(|(path, _)| path.starts_with("/yard."));
        for (path, _) in yard_rows {
            assert!(rpcs.iter().any(|rpc| rpc.path == *path), "no such call: {path}");
        }
        let paths: Vec<&str> = PERMISSIONS.iter().map(|(path, _)| *path).collect();
        assert!(paths.windows(2).all(|pair| pair[0] < pair[1]), "PERMISSIONS must be sorted");
        assert_eq!(required_permission("/yard.v1.JobService/Nothing"), None);
        assert!(USER_LIMIT_EXEMPT_RPCS.iter().all(|path| required_permission(path).is_some()));
    }

    #[test]
    fn client_streaming_rpcs_are_exempt_from_the_user_limit() {
        let streaming_rpcs = yard_proto::rpcs().into_iter().filter(|rpc| rpc.client_streams);
        let public_rpcs = streaming_rpcs.filter(|rpc| rpc.is_public());
        let limited_rpcs: Vec<_> =
            public_rpcs.filter(|rpc| counts_toward_user_limit(&rpc.path)).collect();
        assert!(
            limited_rpcs.is_empty(),
            "buffering these requests would deadlock: {limited_rpcs:#?}"
        );
    }

    #[test]
    fn user_permissions_are_on_public_rpcs_and_the_others_on_internal_ones() {
        for rpc in yard_proto::rpcs() {
            let is_consistent = match required_permission(&rpc.path).unwrap() {
                Permission::Anonymous => true,
                Permission::AnyUser
                | Permission::UserOrService
                | Permission::AnyWorkspace(_)
                | Permission::Cluster(_)
                | Permission::AgentOrClusterRole(_) => rpc.is_public(),
                Permission::Service if rpc.path == "/yard.v1.UserService/SignIn" => true,
                Permission::Agent | Permission::Coordinator | Permission::Service => {
                    !rpc.is_public()
                }
                Permission::AuthenticatedNonService => false,
            };
            assert!(is_consistent, "{}", rpc.path);
        }
    }
}
