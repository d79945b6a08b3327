//! The RPCs of the public API: unary calls, and the opening of streams.

use crate::{Client, ClientError, FileBytes, Logs, Watch, new_request_id};
use bytes::Bytes;
use std::pin::Pin;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use yard_proto::convert;
use yard_proto::unary::{self, UnaryRequest};
use yard_proto::v1::{self, cluster_service_client, image_service_client, node_service_client};

/// The size limit of a response. The largest one is a page of jobs with their details.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

impl Client {
    /// Calls the unary RPC that takes this request, and retries it across coordinators. If the
    /// request changes something and has no request id, it gets one, so retries are harmless.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn call<R: UnaryRequest>(&self, mut request: R) -> Result<R::Response, ClientError> {
        if let Some(request_id) = request.request_id_mut().filter(|id| id.is_empty()) {
            *request_id = convert::request_id_bytes(new_request_id());
        }
        let response = self.call_encoded(R::PATH, request.encode_to_vec().into()).await?;
        Ok(unary::decode(response)?)
    }

    /// Returns a boxed future, since an unboxed one is compiled again in each crate that awaits it.
    fn call_encoded(
        &self,
        path: &'static str,
        message: Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, ClientError>> + Send + '_>> {
        Box::pin(self.attempt(move |channel| {
            let mut request = Request::new(message.clone());
            // The deadline lets the server stop when the client no longer waits.
            request.set_timeout(self.try_timeout());
            async move {
                let mut grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
                let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
                grpc.ready().await.map_err(not_ready)?;
                grpc.unary(request, PathAndQuery::from_static(path), unary::BytesCodec).await
            }
        }))
    }
}

/// Declares methods that are shorthands for [`Client::call`].
macro_rules! shorthands {
    ($($(#[$doc:meta])* $name:ident($request:ident);)+) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// See [`ClientError`].
                pub async fn $name(
                    &self,
                    request: v1::$request,
                ) -> Result<<v1::$request as UnaryRequest>::Response, ClientError> {
                    self.call(request).await
                }
            )+
        }
    };
}

// These names are released. A new RPC needs no entry: use `Client::call`.
shorthands! {
    // JobService
    /// Takes a job, or only checks it.
    submit(SubmitRequest);
    /// One job.
    job(GetJobRequest);
    /// A page of jobs.
    jobs(ListJobsRequest);
    /// A page of the tasks of a job.
    tasks(ListTasksRequest);
    /// A page of the attempts of a job.
    attempts(AttemptsRequest);
    /// Why a job is as it is.
    explain(ExplainRequest);
    /// A page of a directory of a job.
    list_files(ListFilesRequest);
    /// Ends tasks.
    cancel(CancelRequest);
    /// Starts nothing more of a job until it is released.
    hold(HoldRequest);
    /// Ends a hold.
    release(ReleaseRequest);
    /// Stops the attempts that run, and queues their tasks again.
    requeue(RequeueRequest);
    /// Stops the attempts that run, and starts nothing of a job until it is resumed.
    suspend(SuspendRequest);
    /// Ends a suspension.
    resume(ResumeRequest);
    /// Forgets a job that has ended, with its output.
    remove_job(RemoveJobRequest);
    /// What an attempt has left.
    outputs(ListOutputsRequest);
    /// Changes what may change at any time.
    adjust(AdjustRequest);

    // NodeService
    /// A page of nodes.
    nodes(ListNodesRequest);
    /// One node.
    node(GetNodeRequest);
    /// Passes on what a cloud has announced for a node.
    set_notice(SetNoticeRequest);
    /// Places nothing new on a node.
    drain(DrainRequest);
    /// Ends a drain or a cordon.
    undrain(UndrainRequest);
    /// Lets a node look at itself anew.
    check_node(CheckNodeRequest);
    /// Says that a machine is off.
    confirm_dead(ConfirmDeadRequest);
    /// Takes a node out for good.
    remove_node(RemoveNodeRequest);
    /// A token with which a machine joins.
    join_token(CreateJoinTokenRequest);

    // SpendingService
    /// The time and cost of the machines of managed pools.
    costs(GetCostsRequest);
    /// All budgets, with their spending.
    budgets(ListBudgetsRequest);
    /// Sets or removes a budget.
    set_budget(SetBudgetRequest);

    // MachineService
    /// A page of the machines of managed pools.
    machines(ListMachinesRequest);
    /// One machine, with its errors.
    machine(GetMachineRequest);
    /// Starts to remove a machine.
    remove_machine(RemoveMachineRequest);
    /// Asks a pool's provider whether it could create the pool's VMs.
    check_pool(CheckPoolRequest);
    /// Asks providers which VMs exist.
    vms(ListVmsRequest);

    // InteractiveService
    /// Asks a job for a checkpoint.
    checkpoint(CheckpointRequest);

    // SampleService
    /// What running jobs use.
    samples(LatestSamplesRequest);

    // MetricService
    /// A page of a job's metric series.
    metrics(ReadMetricsRequest);
    /// A page of the last values of tasks.
    latest_metrics(LatestMetricsRequest);

    // HistoryService
    /// A page of audit records.
    audit(AuditRequest);
    /// GPU-hours, CPU-hours and cost.
    usage_report(UsageReportRequest);
    /// A page of the experiments of current and past jobs.
    experiment_summaries(ExperimentsRequest);

    // HolderService
    /// A page of queues.
    queues(ListQueuesRequest);
    /// One queue.
    queue(GetQueueRequest);
    /// Adds a queue.
    create_queue(CreateQueueRequest);
    /// Changes a queue.
    set_queue(SetQueueRequest);
    /// Sets whether a queue uses dedicated or spot pools first.
    set_queue_capacity_order(SetQueueCapacityOrderRequest);
    /// Changes a queue's scheduling settings.
    set_queue_policy(SetQueuePolicyRequest);
    /// Returns the scheduler settings, fair shares and reservations.
    scheduling(GetSchedulingRequest);
    /// Changes the cluster-wide scheduler settings.
    set_scheduler(SetSchedulerRequest);
    /// Changes a workspace's weight and guaranteed quota.
    set_share(SetShareRequest);
    /// Reserves nodes for a workspace.
    create_reservation(CreateReservationRequest);
    /// Removes a reservation.
    remove_reservation(RemoveReservationRequest);
    /// Removes a queue.
    remove_queue(RemoveQueueRequest);
    /// A page of pools.
    pools(ListPoolsRequest);
    /// One pool.
    pool(GetPoolRequest);
    /// Adds a pool.
    create_pool(CreatePoolRequest);
    /// Changes a pool.
    set_pool(SetPoolRequest);
    /// Changes or removes what machines of a pool do before they take work.
    set_pool_setup(SetPoolSetupRequest);
    /// Creates a managed pool, or changes how a pool gets its machines.
    configure_pool(ConfigurePoolRequest);
    /// Removes a pool.
    remove_pool(RemovePoolRequest);
    /// A page of workspaces.
    workspaces(ListWorkspacesRequest);
    /// One workspace.
    workspace(GetWorkspaceRequest);
    /// Adds a workspace.
    create_workspace(CreateWorkspaceRequest);
    /// Removes a workspace.
    remove_workspace(RemoveWorkspaceRequest);
    /// The volumes and unfinished jobs that use a secret or a volume.
    references(GetReferencesRequest);
    /// Changes or removes what jobs may have together.
    set_limit(SetLimitRequest);
    /// A page of settings.
    settings(ListSettingsRequest);
    /// Changes or removes a setting.
    set_setting(SetSettingRequest);

    // SecretService
    /// Makes a secret, or gives it another value.
    set_secret(SetSecretRequest);
    /// A page of secrets: names alone.
    secrets(ListSecretsRequest);
    /// Removes a secret.
    remove_secret(RemoveSecretRequest);

    // ImageService
    /// The images that a node has.
    images(ListImagesRequest);
    /// Takes an image from a node.
    remove_image(RemoveImageRequest);
    /// Sets or removes the cluster's login for a registry.
    set_registry_login(SetRegistryLoginRequest);
    /// The registries that have one.
    registry_logins(ListRegistryLoginsRequest);

    // VolumeService
    /// A page of volumes.
    volumes(ListVolumesRequest);
    /// Adds a volume.
    create_volume(CreateVolumeRequest);
    /// Describes a volume anew.
    set_volume(SetVolumeRequest);
    /// A page of volumes that nodes serve.
    file_servers(ListFileServersRequest);
    /// Removes a volume.
    remove_volume(RemoveVolumeRequest);

    // UserService
    /// Who the caller is.
    who_am_i(WhoAmIRequest);
    /// A page of users.
    users(ListUsersRequest);
    /// One user.
    user(GetUserRequest);
    /// Adds a user.
    add_user(AddUserRequest);
    /// Replaces what a user may do.
    set_user(SetUserRequest);
    /// Disables or enables a user.
    disable_user(DisableUserRequest);
    /// Refuses a certificate, or all that a user has.
    revoke(RevokeRequest);
    /// Creates a token for a short-lived certificate of the caller.
    session_token(CreateSessionTokenRequest);
    /// Signs in a user of the identity provider. Only the portal may call it.
    sign_in(SignInRequest);
    /// Unlinks a user from the identity provider, or sets where their roles come from.
    set_sso(SetSsoRequest);
    /// Links a user to an account of the identity provider.
    link_sso(LinkSsoRequest);
    /// A token with which a user logs in.
    login_token(CreateLoginTokenRequest);
    /// A certificate that cannot be renewed, for any user.
    create_credential(CreateCredentialRequest);
    /// A new certificate for the caller.
    renew_certificate(RenewCertificateRequest);

    // ServiceService
    /// Adds a service.
    add_service(AddServiceRequest);
    /// A token with which one instance of a service logs in.
    service_token(CreateServiceTokenRequest);
    /// All services.
    services(ListServicesRequest);
    /// Removes a service.
    remove_service(RemoveServiceRequest);

    // ClusterService
    /// How the cluster is.
    status(StatusRequest);
    /// A token with which a machine joins as a member.
    member_token(CreateMemberTokenRequest);
    /// Lets a member vote. Done twice it is as done once.
    add_member(AddMemberRequest);
    /// Takes a member out. Done twice it is as done once.
    remove_member(RemoveMemberRequest);
    /// Moves a coordinator's data and then removes it. Repeat it until that is done.
    decommission_member(DecommissionMemberRequest);
    /// How well keys, code, outputs and logs are replicated.
    replication_status(ReplicationStatusRequest);
    /// Another member is to lead. Done twice it is as done once.
    transfer_leader(TransferLeaderRequest);
    /// Raises the feature level by one. Done twice it is as done once.
    raise_level(RaiseFeatureLevelRequest);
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
