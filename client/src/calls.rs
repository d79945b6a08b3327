//! One method for each call that `yard` makes.

use crate::{Client, ClientError, FileBytes, Logs, Watch, new_request_id};
use bytes::Bytes;
use std::pin::Pin;
use tonic::{Request, Streaming};
use yard_proto::convert;
use yard_proto::v1::{self, cluster_service_client, holder_service_client, job_service_client};
use yard_proto::v1::{history_service_client, metric_service_client, spending_service_client};
use yard_proto::v1::{image_service_client, interactive_service_client, node_service_client};
use yard_proto::v1::{machine_service_client, service_service_client, volume_service_client};
use yard_proto::v1::{sample_service_client, secret_service_client, user_service_client};

/// Largest answer that is taken, in bytes: a page of jobs with all that belongs to them.
const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;

type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T, ClientError>> + Send + 'a>>;

/// Gives a request that changes something its id, once for all tries.
fn fill(request_id: &mut Bytes) {
    if request_id.is_empty() {
        *request_id = convert::request_id_bytes(new_request_id());
    }
}

/// Declares calls. `change` marks those with a request id, which is made when it is empty.
macro_rules! calls {
    ($module:ident :: $service:ident {
        $($(#[$doc:meta])*
        $kind:ident $name:ident = $rpc:ident($request:ident) -> $response:ident;)+
    }) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// See [`ClientError`].
                pub async fn $name(
                    &self,
                    request: v1::$request,
                ) -> Result<v1::$response, ClientError> {
                    // An unboxed future would be compiled again in each crate that awaits it.
                    fn call(client: &Client, request: v1::$request) -> Call<'_, v1::$response> {
                        Box::pin(client.attempt(move |channel| {
                            let mut request = Request::new(request.clone());
                            // So that the server stops when the client no longer waits.
                            request.set_timeout(client.try_timeout());
                            async move {
                                let mut service = $module::$service::new(channel)
                                    .max_decoding_message_size(ANSWER_BYTES_MAX);
                                service.$rpc(request).await
                            }
                        }))
                    }
                    calls!(@id $kind request);
                    call(self, request).await
                }
            )+
        }
    };
    (@id read $request:ident) => {};
    (@id change $request:ident) => {
        let mut $request = $request;
        fill(&mut $request.request_id);
    };
}

calls! {
    job_service_client::JobServiceClient {
        /// Takes a job, or only checks it.
        change submit = submit(SubmitRequest) -> SubmitResponse;
        /// One job.
        read job = get(GetJobRequest) -> GetJobResponse;
        /// A page of jobs.
        read jobs = list(ListJobsRequest) -> ListJobsResponse;
        /// A page of the tasks of a job.
        read tasks = list_tasks(ListTasksRequest) -> ListTasksResponse;
        /// A page of the attempts of a job.
        read attempts = attempts(AttemptsRequest) -> AttemptsResponse;
        /// Why a job is as it is.
        read explain = explain(ExplainRequest) -> ExplainResponse;
        /// A page of a directory of a job.
        read list_files = list_files(ListFilesRequest) -> ListFilesResponse;
        /// Ends tasks.
        change cancel = cancel(CancelRequest) -> JobChanged;
        /// Starts nothing more of a job until it is released.
        change hold = hold(HoldRequest) -> JobChanged;
        /// Ends a hold.
        change release = release(ReleaseRequest) -> JobChanged;
        /// Stops the attempts that run, and queues their tasks again.
        change requeue = requeue(RequeueRequest) -> JobChanged;
        /// Stops the attempts that run, and starts nothing of a job until it is resumed.
        change suspend = suspend(SuspendRequest) -> JobChanged;
        /// Ends a suspension.
        change resume = resume(ResumeRequest) -> JobChanged;
        /// Forgets a job that has ended, with its output.
        change remove_job = remove(RemoveJobRequest) -> RemoveJobResponse;
        /// What an attempt has left.
        read outputs = list_outputs(ListOutputsRequest) -> ListOutputsResponse;
        /// Changes what may change at any time.
        change adjust = adjust(AdjustRequest) -> AdjustResponse;
    }
}

calls! {
    node_service_client::NodeServiceClient {
        /// A page of nodes.
        read nodes = list(ListNodesRequest) -> ListNodesResponse;
        /// One node.
        read node = get(GetNodeRequest) -> GetNodeResponse;
        /// Passes on what a cloud has announced for a node.
        change set_notice = set_notice(SetNoticeRequest) -> Changed;
        /// Places nothing new on a node.
        change drain = drain(DrainRequest) -> Changed;
        /// Ends a drain or a cordon.
        change undrain = undrain(UndrainRequest) -> Changed;
        /// Lets a node look at itself anew.
        change check_node = check(CheckNodeRequest) -> Changed;
        /// Says that a machine is off.
        change confirm_dead = confirm_dead(ConfirmDeadRequest) -> Changed;
        /// Takes a node out for good.
        change remove_node = remove(RemoveNodeRequest) -> Changed;
        /// A token with which a machine joins.
        change join_token = create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse;
    }
}

calls! {
    spending_service_client::SpendingServiceClient {
        /// The time and cost of the machines of managed pools.
        read costs = get_costs(GetCostsRequest) -> GetCostsResponse;
        /// All budgets, with their spending.
        read budgets = list_budgets(ListBudgetsRequest) -> ListBudgetsResponse;
        /// Sets or removes a budget.
        change set_budget = set_budget(SetBudgetRequest) -> Changed;
    }
}

calls! {
    machine_service_client::MachineServiceClient {
        /// A page of the machines of managed pools.
        read machines = list(ListMachinesRequest) -> ListMachinesResponse;
        /// One machine, with its errors.
        read machine = get(GetMachineRequest) -> GetMachineResponse;
        /// Starts to remove a machine.
        change remove_machine = remove(RemoveMachineRequest) -> Changed;
        /// Asks a pool's provider whether it could create the pool's VMs.
        read check_pool = check_pool(CheckPoolRequest) -> CheckPoolResponse;
        /// Asks providers which VMs exist.
        read vms = list_vms(ListVmsRequest) -> ListVmsResponse;
    }
}

calls! {
    interactive_service_client::InteractiveServiceClient {
        /// Asks a job for a checkpoint.
        read checkpoint = checkpoint(CheckpointRequest) -> CheckpointResponse;
    }
}

calls! {
    sample_service_client::SampleServiceClient {
        /// What running jobs use.
        read samples = latest(LatestSamplesRequest) -> LatestSamplesResponse;
    }
}

calls! {
    metric_service_client::MetricServiceClient {
        /// A page of a job's metric series.
        read metrics = read(ReadMetricsRequest) -> ReadMetricsResponse;
        /// A page of the last values of tasks.
        read latest_metrics = latest(LatestMetricsRequest) -> LatestMetricsResponse;
    }
}

calls! {
    history_service_client::HistoryServiceClient {
        /// A page of audit records.
        read audit = list_audit(AuditRequest) -> AuditResponse;
        /// GPU-hours, CPU-hours and cost.
        read usage_report = usage(UsageReportRequest) -> UsageReportResponse;
        /// A page of the experiments of current and past jobs.
        read experiment_summaries = list_experiments(ExperimentsRequest) -> ExperimentsResponse;
    }
}

calls! {
    holder_service_client::HolderServiceClient {
        /// A page of queues.
        read queues = list_queues(ListQueuesRequest) -> ListQueuesResponse;
        /// One queue.
        read queue = get_queue(GetQueueRequest) -> GetQueueResponse;
        /// Adds a queue.
        change create_queue = create_queue(CreateQueueRequest) -> Changed;
        /// Changes a queue.
        change set_queue = set_queue(SetQueueRequest) -> Changed;
        /// Sets whether a queue uses dedicated or spot pools first.
        change set_queue_capacity_order =
            set_queue_capacity_order(SetQueueCapacityOrderRequest) -> Changed;
        /// Changes a queue's scheduling settings.
        change set_queue_policy = set_queue_policy(SetQueuePolicyRequest) -> Changed;
        /// Returns the scheduler settings, fair shares and reservations.
        read scheduling = get_scheduling(GetSchedulingRequest) -> GetSchedulingResponse;
        /// Changes the cluster-wide scheduler settings.
        change set_scheduler = set_scheduler(SetSchedulerRequest) -> Changed;
        /// Changes a workspace's weight and guaranteed quota.
        change set_share = set_share(SetShareRequest) -> Changed;
        /// Reserves nodes for a workspace.
        change create_reservation = create_reservation(CreateReservationRequest) -> Changed;
        /// Removes a reservation.
        change remove_reservation = remove_reservation(RemoveReservationRequest) -> Changed;
        /// Removes a queue.
        change remove_queue = remove_queue(RemoveQueueRequest) -> Changed;
        /// A page of pools.
        read pools = list_pools(ListPoolsRequest) -> ListPoolsResponse;
        /// One pool.
        read pool = get_pool(GetPoolRequest) -> GetPoolResponse;
        /// Adds a pool.
        change create_pool = create_pool(CreatePoolRequest) -> Changed;
        /// Changes a pool.
        change set_pool = set_pool(SetPoolRequest) -> Changed;
        /// Changes or removes what machines of a pool do before they take work.
        change set_pool_setup = set_pool_setup(SetPoolSetupRequest) -> Changed;
        /// Creates a managed pool, or changes how a pool gets its machines.
        change configure_pool = configure_pool(ConfigurePoolRequest) -> Changed;
        /// Removes a pool.
        change remove_pool = remove_pool(RemovePoolRequest) -> Changed;
        /// A page of workspaces.
        read workspaces = list_workspaces(ListWorkspacesRequest) -> ListWorkspacesResponse;
        /// One workspace.
        read workspace = get_workspace(GetWorkspaceRequest) -> GetWorkspaceResponse;
        /// Adds a workspace.
        change create_workspace = create_workspace(CreateWorkspaceRequest) -> Changed;
        /// Removes a workspace.
        change remove_workspace = remove_workspace(RemoveWorkspaceRequest) -> Changed;
        /// The volumes and unfinished jobs that use a secret or a volume.
        read references = get_references(GetReferencesRequest) -> GetReferencesResponse;
        /// Changes or removes what jobs may have together.
        change set_limit = set_limit(SetLimitRequest) -> Changed;
        /// A page of settings.
        read settings = list_settings(ListSettingsRequest) -> ListSettingsResponse;
        /// Changes or removes a setting.
        change set_setting = set_setting(SetSettingRequest) -> Changed;
    }
}

calls! {
    secret_service_client::SecretServiceClient {
        /// Makes a secret, or gives it another value.
        change set_secret = set(SetSecretRequest) -> Changed;
        /// A page of secrets: names alone.
        read secrets = list(ListSecretsRequest) -> ListSecretsResponse;
        /// Removes a secret.
        change remove_secret = remove(RemoveSecretRequest) -> Changed;
    }
}

calls! {
    image_service_client::ImageServiceClient {
        /// The images that a node has.
        read images = list(ListImagesRequest) -> ListImagesResponse;
        /// Takes an image from a node.
        read remove_image = remove(RemoveImageRequest) -> RemoveImageResponse;
        /// Sets or removes the cluster's login for a registry.
        change set_registry_login = set_login(SetRegistryLoginRequest) -> Changed;
        /// The registries that have one.
        read registry_logins = list_logins(ListRegistryLoginsRequest) -> ListSecretsResponse;
    }
}

calls! {
    volume_service_client::VolumeServiceClient {
        /// A page of volumes.
        read volumes = list(ListVolumesRequest) -> ListVolumesResponse;
        /// Adds a volume.
        change create_volume = create(CreateVolumeRequest) -> Changed;
        /// Describes a volume anew.
        change set_volume = set(SetVolumeRequest) -> Changed;
        /// A page of volumes that nodes serve.
        read file_servers = list_file_servers(ListFileServersRequest) -> ListFileServersResponse;
        /// Removes a volume.
        change remove_volume = remove(RemoveVolumeRequest) -> Changed;
    }
}

calls! {
    user_service_client::UserServiceClient {
        /// Who the caller is.
        read who_am_i = who_am_i(WhoAmIRequest) -> WhoAmIResponse;
        /// A page of users.
        read users = list(ListUsersRequest) -> ListUsersResponse;
        /// One user.
        read user = get(GetUserRequest) -> GetUserResponse;
        /// Adds a user.
        change add_user = add(AddUserRequest) -> Changed;
        /// Replaces what a user may do.
        change set_user = set(SetUserRequest) -> Changed;
        /// Disables or enables a user.
        change disable_user = disable(DisableUserRequest) -> Changed;
        /// Refuses a certificate, or all that a user has.
        change revoke = revoke(RevokeRequest) -> Changed;
        /// Creates a token for a short-lived certificate of the caller.
        change session_token = create_session_token(CreateSessionTokenRequest) -> SessionToken;
        /// Signs in a user of the identity provider. Only the portal may call it.
        change sign_in = sign_in(SignInRequest) -> SessionToken;
        /// Unlinks a user from the identity provider, or sets where their roles come from.
        change set_sso = set_sso(SetSsoRequest) -> Changed;
        /// Links a user to an account of the identity provider.
        change link_sso = link_sso(LinkSsoRequest) -> LinkSsoResponse;
        /// A token with which a user logs in.
        change login_token =
            create_login_token(CreateLoginTokenRequest) -> CreateLoginTokenResponse;
        /// A certificate that cannot be renewed, for any user.
        change create_credential =
            create_credential(CreateCredentialRequest) -> CertificateResponse;
        /// A new certificate for the caller.
        read renew_certificate = renew_certificate(RenewCertificateRequest) -> CertificateResponse;
    }
}

calls! {
    service_service_client::ServiceServiceClient {
        /// Adds a service.
        change add_service = add(AddServiceRequest) -> Changed;
        /// A token with which one instance of a service logs in.
        change service_token = create_token(CreateServiceTokenRequest) -> CreateLoginTokenResponse;
        /// All services.
        read services = list(ListServicesRequest) -> ListServicesResponse;
        /// Removes a service.
        change remove_service = remove(RemoveServiceRequest) -> Changed;
    }
}

calls! {
    cluster_service_client::ClusterServiceClient {
        /// How the cluster is.
        read status = status(StatusRequest) -> StatusResponse;
        /// A token with which a machine joins as a member.
        change member_token =
            create_member_token(CreateMemberTokenRequest) -> CreateMemberTokenResponse;
        /// Lets a member vote. Done twice it is as done once.
        read add_member = add_member(AddMemberRequest) -> MembersResponse;
        /// Takes a member out. Done twice it is as done once.
        read remove_member = remove_member(RemoveMemberRequest) -> MembersResponse;
        /// Moves a coordinator's data and then removes it. Repeat it until that is done.
        read decommission_member =
            decommission_member(DecommissionMemberRequest) -> DecommissionMemberResponse;
        /// How well keys, code, outputs and logs are replicated.
        read replication_status =
            replication_status(ReplicationStatusRequest) -> ReplicationStatusResponse;
        /// Another member is to lead. Done twice it is as done once.
        read transfer_leader = transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
        /// Raises the feature level by one. Done twice it is as done once.
        change raise_level = raise_feature_level(RaiseFeatureLevelRequest) -> Changed;
    }
}

impl Client {
    /// Streams a backup. If the stream breaks, discard its pieces and call again.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn save_backup(
        &self,
        request: v1::SaveBackupRequest,
    ) -> Result<Streaming<v1::BackupPiece>, ClientError> {
        let open = |channel| {
            let mut client = cluster_service_client::ClusterServiceClient::new(channel);
            let request = request.clone();
            async move { client.save_backup(request).await }
        };
        self.attempt(open).await
    }

    /// Like [`Client::save_backup`], without outputs, logs and the attempt history. Coordinators
    /// before version 0.5.0 have only this call.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn save_snapshot(
        &self,
        request: v1::SaveSnapshotRequest,
    ) -> Result<Streaming<v1::SnapshotPiece>, ClientError> {
        let open = |channel| {
            let mut client = cluster_service_client::ClusterServiceClient::new(channel);
            let request = request.clone();
            async move { client.save_snapshot(request).await }
        };
        self.attempt(open).await
    }

    /// What the setup of its pool wrote on a node, in pieces. One that breaks off is begun anew.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn setup_log(
        &self,
        request: v1::SetupLogRequest,
    ) -> Result<Streaming<v1::SetupLogResponse>, ClientError> {
        let open = |channel| {
            let mut client = node_service_client::NodeServiceClient::new(channel);
            let request = request.clone();
            async move { client.setup_log(request).await }
        };
        self.attempt(open).await
    }

    /// Brings an image to a node, and tells how far it is.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn pull_image(
        &self,
        request: v1::PullImageRequest,
    ) -> Result<Streaming<v1::PullImageResponse>, ClientError> {
        let open = |channel| {
            let mut client = image_service_client::ImageServiceClient::new(channel);
            let request = request.clone();
            async move { client.pull(request).await }
        };
        self.attempt(open).await
    }

    /// Events of jobs, from an index on.
    #[must_use]
    pub fn watch_jobs(&self, request: v1::WatchJobsRequest) -> Watch {
        Watch::of_jobs(self.clone(), request)
    }

    /// Everything that happens, from an index on.
    #[must_use]
    pub fn events(&self, request: v1::EventsRequest) -> Watch {
        Watch::of_all(self.clone(), request)
    }

    /// A file of a job.
    #[must_use]
    pub fn read_file(&self, request: v1::ReadFileRequest) -> FileBytes {
        FileBytes::new(self.clone(), request)
    }

    /// What ranks wrote.
    #[must_use]
    pub fn logs(&self, request: v1::LogsRequest) -> Logs {
        Logs::new(self.clone(), request)
    }
}
