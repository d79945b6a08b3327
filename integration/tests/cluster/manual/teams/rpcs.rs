//! The expected outcome of every public RPC when the caller, an admin of one team's workspace,
//! targets the workspace of *the other team*. `HolderService` is the API for queues, pools and
//! workspaces.

use bytes::Bytes;
use prost::Message;
use std::collections::BTreeSet;
use yard_proto::convert::request_id_to_bytes;
use yard_proto::v1::{self, get_references_request};

/// A volume of the other team's workspace, `speech`.
const FOREIGN_VOLUME: &str = "speech-sets";
/// A secret of that workspace.
const FOREIGN_SECRET: &str = "speech-hub";
const GROUP_BY_OWNER: i32 = v1::UsageGroup::Owner as i32;

/// The objects that a request names. They belong to the other team, or do not exist.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) workspace: String,
    pub(super) owner: String,
    pub(super) job: u64,
    pub(super) code: v1::CodeRef,
}

/// The expected outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedOutcome {
    /// The call is denied, usually because it needs a cluster-wide role.
    Denied,
    /// The call fails exactly as if the target did not exist. A viewer of the target's workspace
    /// gets a different answer.
    Hidden,
    /// The call fails exactly as if the target did not exist. The answer to a viewer of the
    /// target's workspace is not checked.
    HiddenWithoutViewerCheck,
    /// The call succeeds, and the response names nothing of the other team.
    Filtered,
    /// The call does not concern any workspace, or it needs a managed pool, which this cluster
    /// lacks. Any outcome is accepted, as long as it names nothing of the other team.
    Unrelated,
}

/// One RPC call, and its expected outcome.
pub(super) struct Case {
    pub(super) method: String,
    pub(super) expected: ExpectedOutcome,
    /// The encoded request message.
    pub(super) request: Vec<u8>,
}

/// Builds a [`Case`] whose request has the given fields, and defaults for the others.
macro_rules! case {
    ($expected:ident $method:literal $request:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::needless_update, reason = "some requests have no other field")]
        let request = v1::$request { $($field: $value,)* ..Default::default() };
        Case {
            method: $method.into(),
            expected: ExpectedOutcome::$expected,
            request: request.encode_to_vec(),
        }
    }};
}

fn fresh_request_id() -> Bytes {
    request_id_to_bytes(yard_client::new_request_id())
}

/// All cases, in the same order for every target. For each public RPC that this file does not list,
/// a case is generated that expects `Denied`. So list a new RPC only if a workspace role permits
/// it.
pub(super) fn cases(target: &Target) -> Vec<Case> {
    let case_groups = [
        job_cases(target),
        file_cases(target),
        submission_cases(target),
        workspace_cases(target),
        data_cases(target),
        untargeted_cases(),
    ];
    let listed_cases: Vec<Case> = case_groups.into_iter().flatten().collect();
    let mut cases: Vec<Case> = public_methods()
        .filter(|method| listed_cases.iter().all(|case| case.method != *method))
        .map(|method| Case { method, expected: ExpectedOutcome::Denied, request: Vec::new() })
        .collect();
    cases.extend(listed_cases);
    cases
}

/// The names of all public RPCs, such as `JobService/Get`.
fn public_methods() -> impl Iterator<Item = String> {
    let public_rpcs = yard_proto::rpcs().into_iter().filter(yard_proto::Rpc::is_public);
    public_rpcs.map(|rpc| rpc.path.trim_start_matches("/yard.v1.").to_string())
}

/// Cases that name the target job.
fn job_cases(&Target { job, .. }: &Target) -> Vec<Case> {
    let rank_location = Some(v1::RankPlace { job_id: job, ..Default::default() });
    let command = vec!["true".into()];
    let exec_start = v1::ExecStart { place: rank_location, words: command, ..Default::default() };
    let exec_start = Some(v1::exec_input::What::Start(exec_start));
    let forward_start = v1::ForwardStart { place: rank_location, port: 8888, ..Default::default() };
    let forward_start = Some(v1::forward_input::What::Start(forward_start));
    vec![
        case!(Hidden "JobService/Get" GetJobRequest { job_id: job }),
        case!(Hidden "HistoryService/GetGoodput" GetGoodputRequest { job_id: job }),
        case!(Hidden "JobService/ListTasks" ListTasksRequest { job_id: job }),
        case!(Hidden "JobService/Attempts" AttemptsRequest { job_id: job }),
        case!(Hidden "JobService/ListSteps" ListStepsRequest { job_id: job }),
        case!(Hidden "JobService/Explain" ExplainRequest { job_id: job }),
        case!(Hidden "JobService/Logs" LogsRequest { job_id: job }),
        case!(Hidden "JobService/ListOutputs" ListOutputsRequest { job_id: job }),
        case!(Hidden "JobService/Watch" WatchJobsRequest { job_ids: vec![job] }),
        case!(Hidden "JobService/Adjust" AdjustRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "JobService/Cancel" CancelRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "JobService/Hold" HoldRequest { request_id: fresh_request_id(), job_id: job }),
        case!(Hidden "JobService/Kill" KillRequest { request_id: fresh_request_id(), job_id: job }),
        case!(Hidden "JobService/Release" ReleaseRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "JobService/Remove" RemoveJobRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "JobService/Requeue" RequeueRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "JobService/Resume" ResumeRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "JobService/Suspend" SuspendRequest {
            request_id: fresh_request_id(), job_id: job
        }),
        case!(Hidden "MetricService/Read" ReadMetricsRequest { job_id: job }),
        case!(Filtered "MetricService/Latest" LatestMetricsRequest { job_ids: vec![job] }),
        case!(Hidden "SampleService/Latest" LatestSamplesRequest { job_ids: vec![job] }),
        case!(Hidden "InteractiveService/Checkpoint" CheckpointRequest { job_id: job }),
        case!(Hidden "WatchdogService/GetStacks" GetStacksRequest { job_id: job }),
        case!(Hidden "WatchdogService/GetStraggler" GetStragglerRequest { job_id: job }),
        case!(Hidden "InteractiveService/Exec" ExecInput { what: exec_start }),
        case!(Hidden "InteractiveService/Forward" ForwardInput { what: forward_start }),
    ]
}

fn file_cases(target: &Target) -> Vec<Case> {
    let Target { workspace, job, .. } = target.clone();
    let job_location =
        |root: v1::FileRoot| v1::FilePlace { job_id: job, root: root.into(), ..Default::default() };
    let volume_location =
        v1::FilePlace { volume: FOREIGN_VOLUME.into(), workspace, ..Default::default() };
    let cases_for_location = |place: v1::FilePlace| {
        let directory = Some(v1::write_files_request::What::Directory(place.clone()));
        [
            case!(Hidden "JobService/ListFiles" ListFilesRequest { place: Some(place.clone()) }),
            case!(Hidden "FileService/ListTree" ListTreeRequest { place: Some(place.clone()) }),
            case!(Hidden "FileService/ReadFiles" ReadFilesRequest { place: Some(place.clone()) }),
            case!(Hidden "JobService/ReadFile" ReadFileRequest { place: Some(place) }),
            case!(Hidden "JobService/WriteFiles" WriteFilesRequest { what: directory }),
        ]
    };
    let locations =
        [job_location(v1::FileRoot::Output), job_location(v1::FileRoot::Code), volume_location];
    locations.into_iter().flat_map(cases_for_location).collect()
}

fn submission_cases(target: &Target) -> Vec<Case> {
    let Target { workspace, job, code, .. } = target.clone();
    let spec = |fields: &str| format!("{{command: x, hold: true, {fields}}}");
    let foreign_reference_case = |fields: &str| {
        let spec_text = spec(fields);
        case!(HiddenWithoutViewerCheck "JobService/Submit" SubmitRequest {
            request_id: fresh_request_id(), spec: spec_text
        })
    };
    let replacement = v1::SubmitRequest {
        request_id: fresh_request_id(),
        spec: spec("nodes: 1"),
        ..Default::default()
    };
    vec![
        case!(Hidden "JobService/Submit" SubmitRequest {
            request_id: fresh_request_id(), spec: spec(&format!("workspace: {workspace}"))
        }),
        case!(Hidden "JobService/Replace" ReplaceRequest { job_id: job, new: Some(replacement) }),
        case!(HiddenWithoutViewerCheck "JobService/Submit" SubmitRequest {
            request_id: fresh_request_id(), spec: spec("code: ."), code: Some(code)
        }),
        foreign_reference_case(&format!("after: {{ok: [{job}]}}")),
        foreign_reference_case(&format!("inputs: {{m: '{job}:model'}}")),
        foreign_reference_case(&format!("inputs: {{m: '{workspace}-train:model'}}")),
        foreign_reference_case(&format!("secrets: {{T: {workspace}-hub}}")),
        foreign_reference_case(&format!("mounts: [{{name: {workspace}-sets, path: /data}}]")),
    ]
}

fn workspace_cases(target: &Target) -> Vec<Case> {
    let workspace_name = || target.workspace.clone();
    let secret_name = || FOREIGN_SECRET.to_string();
    let secret_value = Some(v1::SecretValue { data: Bytes::from_static(b"value") });
    let reference_target = Some(get_references_request::Target::Secret(secret_name()));
    vec![
        case!(Hidden "SpendingService/GetCosts" GetCostsRequest { workspace: workspace_name() }),
        case!(Hidden "HolderService/GetWorkspace" GetWorkspaceRequest {
            workspace: workspace_name()
        }),
        case!(Hidden "HolderService/ListExperiments" ListExperimentsRequest {
            workspace: workspace_name()
        }),
        case!(Hidden "HolderService/GetReferences" GetReferencesRequest {
            workspace: workspace_name(), target: reference_target
        }),
        case!(Hidden "HistoryService/ListExperiments" ExperimentsRequest {
            workspace: workspace_name()
        }),
        case!(Hidden "HistoryService/Usage" UsageReportRequest {
            workspace: workspace_name(), group: GROUP_BY_OWNER
        }),
        case!(Hidden "JobService/List" ListJobsRequest { workspace: workspace_name() }),
        case!(Hidden "JobService/Watch" WatchJobsRequest { workspace: workspace_name() }),
        case!(Hidden "SecretService/List" ListSecretsRequest { workspace: workspace_name() }),
        case!(Hidden "SecretService/Set" SetSecretRequest {
            request_id: fresh_request_id(), workspace: workspace_name(),
            name: secret_name(), value: secret_value
        }),
        case!(Hidden "SecretService/Remove" RemoveSecretRequest {
            request_id: fresh_request_id(), workspace: workspace_name(), name: secret_name()
        }),
        case!(Filtered "SecretService/ListPersonal" ListPersonalSecretsRequest {}),
        case!(Unrelated "SecretService/SetPersonal" SetPersonalSecretRequest {}),
        case!(Unrelated "SecretService/RemovePersonal" RemovePersonalSecretRequest {}),
        case!(Hidden "VolumeService/List" ListVolumesRequest { workspace: workspace_name() }),
        case!(Hidden "VolumeService/ListFileServers" ListFileServersRequest {
            workspace: workspace_name()
        }),
        case!(HiddenWithoutViewerCheck "UserService/Get" GetUserRequest {
            user: target.owner.clone()
        }),
        case!(Filtered "JobService/List" ListJobsRequest { owner: target.owner.clone() }),
        case!(Filtered "ClusterService/Usage" UsageRequest { owner: target.owner.clone() }),
    ]
}

fn data_cases(Target { workspace, owner, job, .. }: &Target) -> Vec<Case> {
    let name_in =
        |workspace: &str| v1::DataName { workspace: workspace.into(), name: "set".into() };
    let first_message = Some(v1::put_data_request::What::Name(name_in(workspace)));
    let place =
        v1::FilePlace { workspace: workspace.clone(), data: "set".into(), ..Default::default() };
    vec![
        case!(HiddenWithoutViewerCheck "DataService/Put" PutDataRequest { what: first_message }),
        case!(HiddenWithoutViewerCheck "DataService/NameOutput" NameOutputRequest {
            name: Some(name_in("vision")), job_id: *job, path: "model".into()
        }),
        case!(Hidden "DataService/List" ListDataRequest { workspace: workspace.clone() }),
        case!(Filtered "DataService/List" ListDataRequest {}),
        case!(Hidden "DataService/Remove" RemoveDataRequest {
            request_id: fresh_request_id(), name: Some(name_in(workspace))
        }),
        case!(Denied "DataService/Usage" StorageUsageRequest { user: owner.clone() }),
        case!(Filtered "DataService/Usage" StorageUsageRequest {}),
        case!(Hidden "FileService/ListTree" ListTreeRequest { place: Some(place) }),
    ]
}

/// Cases whose requests do not depend on the target.
fn untargeted_cases() -> Vec<Case> {
    let list_end = Some(v1::upload_request::What::ListEnd(v1::UploadListEnd {}));
    vec![
        case!(Filtered "ClusterService/Status" StatusRequest {}),
        case!(Filtered "ClusterService/Usage" UsageRequest {}),
        case!(Filtered "HistoryService/ListAudit" AuditRequest {}),
        case!(Filtered "HistoryService/ListExperiments" ExperimentsRequest {}),
        case!(Filtered "HistoryService/Usage" UsageReportRequest { group: GROUP_BY_OWNER }),
        case!(Filtered "SpendingService/ListBudgets" ListBudgetsRequest {}),
        case!(Filtered "HolderService/GetPool" GetPoolRequest { pool: "shared".into() }),
        case!(Filtered "HolderService/GetQueue" GetQueueRequest { queue: "default".into() }),
        case!(Filtered "HolderService/ListExperiments" ListExperimentsRequest {}),
        case!(Filtered "HolderService/ListPools" ListPoolsRequest {}),
        case!(Filtered "HolderService/GetScheduling" GetSchedulingRequest {}),
        case!(Filtered "HolderService/ListQueues" ListQueuesRequest {}),
        case!(Filtered "HolderService/ListWorkspaces" ListWorkspacesRequest {}),
        case!(Filtered "JobService/List" ListJobsRequest { history: true }),
        case!(Filtered "MachineService/List" ListMachinesRequest {}),
        case!(Filtered "NodeService/Get" GetNodeRequest { node: "n1".into() }),
        case!(Filtered "NodeService/List" ListNodesRequest {}),
        case!(Filtered "SampleService/Latest" LatestSamplesRequest { all_users: true }),
        case!(Filtered "UserService/WhoAmI" WhoAmIRequest {}),
        case!(Filtered "VolumeService/ListFileServers" ListFileServersRequest {}),
        case!(Unrelated "CodeService/Upload" UploadRequest { what: list_end }),
        case!(Unrelated "MachineService/Get" GetMachineRequest { machine: "n1".into() }),
        case!(Unrelated "UserService/CreateSessionToken" CreateSessionTokenRequest {}),
        case!(Unrelated "UserService/Login" LoginRequest {}),
        // The caller has a credential, which cannot be renewed.
        case!(Denied "UserService/RenewCertificate" RenewCertificateRequest {}),
    ]
}

#[test]
fn every_case_names_a_public_rpc() {
    let target =
        Target { workspace: "w".into(), owner: "o".into(), job: 0, code: v1::CodeRef::default() };
    let methods: BTreeSet<String> = public_methods().collect();
    for case in cases(&target) {
        assert!(methods.contains(&case.method), "no such RPC: {}", case.method);
    }
}
