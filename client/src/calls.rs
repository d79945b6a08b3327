//! The RPCs of the public API: unary calls, and the opening of streams.

use crate::{Client, ClientError, FileStream, Logs, Watch, new_request_id};
use bytes::Bytes;
use std::pin::Pin;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use yard_proto::convert;
use yard_proto::unary::{self, UnaryRequest};
use yard_proto::v1::{
    self, cluster_service_client, file_service_client, image_service_client, node_service_client,
};

/// The size limit of a response. The largest one is a page of jobs with their details.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

impl Client {
    /// Calls the unary RPC that takes this request, and retries it across coordinators. A mutating
    /// request without a request id gets a new one, so that retries are idempotent.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn call<R: UnaryRequest>(&self, mut request: R) -> Result<R::Response, ClientError> {
        if let Some(request_id) = request.request_id_mut().filter(|id| id.is_empty()) {
            *request_id = convert::request_id_to_bytes(new_request_id());
        }
        let response = self.call_encoded(R::PATH, request.encode_to_vec().into()).await?;
        Ok(unary::decode(response)?)
    }

    /// Calls a unary RPC with an encoded request. The future is boxed, since an unboxed one is
    /// compiled again in each crate that awaits it.
    fn call_encoded(
        &self,
        path: &'static str,
        message: Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, ClientError>> + Send + '_>> {
        Box::pin(self.call_with_retries(move |channel| {
            let mut request = Request::new(message.clone());
            // With this deadline, the server can stop working on a request that the client has
            // abandoned.
            request.set_timeout(self.timeout_per_try());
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

// These methods are part of the released API. A new RPC needs no entry: use `Client::call`.
shorthands! {
    // JobService
    /// Submits a job or, in a dry run, only validates it.
    submit(SubmitRequest);
    /// Returns one job.
    job(GetJobRequest);
    /// Lists a page of jobs.
    jobs(ListJobsRequest);
    /// Lists a page of a job's tasks.
    tasks(ListTasksRequest);
    /// Lists a page of a job's attempts.
    attempts(AttemptsRequest);
    /// Explains a job's current state, as `yard why` does.
    explain(ExplainRequest);
    /// Lists a page of a directory of a job or a volume.
    list_files(ListFilesRequest);
    /// Cancels a job, or some of its tasks.
    cancel(CancelRequest);
    /// Puts a job on hold: no further attempt starts until the job is released.
    hold(HoldRequest);
    /// Releases a job that is on hold.
    release(ReleaseRequest);
    /// Stops the running attempts, and queues their tasks again.
    requeue(RequeueRequest);
    /// Stops the running attempts, and starts no new ones until the job is resumed.
    suspend(SuspendRequest);
    /// Resumes a suspended job.
    resume(ResumeRequest);
    /// Removes a finished job, with its logs and outputs.
    remove_job(RemoveJobRequest);
    /// Lists an attempt's outputs, and where they are stored.
    outputs(ListOutputsRequest);
    /// Changes a job's priority, time limit or concurrency limit, even while it runs.
    adjust(AdjustRequest);

    // NodeService
    /// Lists a page of nodes.
    nodes(ListNodesRequest);
    /// Returns one node.
    node(GetNodeRequest);
    /// Records a cloud's notice that a node will be paused, restarted or reclaimed.
    set_notice(SetNoticeRequest);
    /// Drains a node: no new attempts are placed on it. Running attempts are stopped at the
    /// request's deadline; without one, they continue until they finish.
    drain(DrainRequest);
    /// Ends a drain or a cordon. A *cordon* also keeps new attempts off a node, but is set
    /// automatically, after failures on the node.
    undrain(UndrainRequest);
    /// Runs a node's health checks again.
    check_node(CheckNodeRequest);
    /// Forgets a node's incidents, or the earlier state of its network links.
    forget_node_history(ForgetNodeHistoryRequest);
    /// Confirms that a node is powered off, so that none of its processes can still be running.
    confirm_dead(ConfirmDeadRequest);
    /// Removes a node permanently.
    remove_node(RemoveNodeRequest);
    /// Creates a token with which a machine joins as a node.
    join_token(CreateJoinTokenRequest);

    // SpendingService
    /// Returns the time and cost of the machines of managed pools.
    costs(GetCostsRequest);
    /// Lists all budgets, with their spending.
    budgets(ListBudgetsRequest);
    /// Sets or removes a budget.
    set_budget(SetBudgetRequest);

    // MachineService
    /// Lists a page of the machines of managed pools.
    machines(ListMachinesRequest);
    /// Returns one machine, with its errors.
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
    /// Returns the latest resource usage of running jobs.
    samples(LatestSamplesRequest);

    // MetricService
    /// Returns a page of a job's metric series.
    metrics(ReadMetricsRequest);
    /// Returns a page of the latest metric values of tasks.
    latest_metrics(LatestMetricsRequest);

    // HistoryService
    /// Lists a page of audit records.
    audit(AuditRequest);
    /// Reports GPU-hours, CPU-hours and cost.
    usage_report(UsageReportRequest);
    /// Lists a page of the experiments of current and past jobs.
    experiment_summaries(ExperimentsRequest);

    // HolderService, the API's name for the service of queues, pools, workspaces and their settings
    /// Lists a page of queues.
    queues(ListQueuesRequest);
    /// Returns one queue.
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
    /// Changes a workspace's share of the cluster: its fair-share weight and guaranteed quota.
    set_share(SetShareRequest);
    /// Reserves nodes for a workspace.
    create_reservation(CreateReservationRequest);
    /// Removes a reservation.
    remove_reservation(RemoveReservationRequest);
    /// Removes a queue.
    remove_queue(RemoveQueueRequest);
    /// Lists a page of pools.
    pools(ListPoolsRequest);
    /// Returns one pool.
    pool(GetPoolRequest);
    /// Adds a pool.
    create_pool(CreatePoolRequest);
    /// Changes a pool.
    set_pool(SetPoolRequest);
    /// Sets or removes the setup script that a pool's nodes run before they accept jobs.
    set_pool_setup(SetPoolSetupRequest);
    /// Creates a managed pool, or changes how a pool gets its machines.
    configure_pool(ConfigurePoolRequest);
    /// Removes a pool.
    remove_pool(RemovePoolRequest);
    /// Lists a page of workspaces.
    workspaces(ListWorkspacesRequest);
    /// Returns one workspace.
    workspace(GetWorkspaceRequest);
    /// Adds a workspace.
    create_workspace(CreateWorkspaceRequest);
    /// Removes a workspace.
    remove_workspace(RemoveWorkspaceRequest);
    /// Lists the volumes and unfinished jobs that use a secret or a volume.
    references(GetReferencesRequest);
    /// Sets or removes a quota, which the API calls a *limit*.
    set_limit(SetLimitRequest);
    /// Lists a page of settings.
    settings(ListSettingsRequest);
    /// Changes or removes a setting.
    set_setting(SetSettingRequest);

    // SecretService
    /// Creates a secret, or replaces its value.
    set_secret(SetSecretRequest);
    /// Lists a page of secrets, without their values.
    secrets(ListSecretsRequest);
    /// Removes a secret.
    remove_secret(RemoveSecretRequest);
    /// Creates a personal secret of the caller, or replaces its value.
    set_personal_secret(SetPersonalSecretRequest);
    /// Lists the caller's personal secrets, without their values.
    personal_secrets(ListPersonalSecretsRequest);
    /// Removes a personal secret of the caller.
    remove_personal_secret(RemovePersonalSecretRequest);

    // ImageService
    /// Lists the images on a node.
    images(ListImagesRequest);
    /// Removes an image from a node.
    remove_image(RemoveImageRequest);
    /// Sets or removes the cluster's credentials for a registry.
    set_registry_login(SetRegistryLoginRequest);
    /// Lists the registries for which the cluster has credentials.
    registry_logins(ListRegistryLoginsRequest);

    // VolumeService
    /// Lists a page of volumes.
    volumes(ListVolumesRequest);
    /// Adds a volume.
    create_volume(CreateVolumeRequest);
    /// Replaces a volume's definition.
    set_volume(SetVolumeRequest);
    /// Lists a page of the volumes that nodes serve.
    file_servers(ListFileServersRequest);
    /// Removes a volume.
    remove_volume(RemoveVolumeRequest);

    // UserService
    /// Returns the caller's user and roles.
    who_am_i(WhoAmIRequest);
    /// Lists a page of users.
    users(ListUsersRequest);
    /// Returns one user.
    user(GetUserRequest);
    /// Adds a user.
    add_user(AddUserRequest);
    /// Replaces a user's roles and Unix login.
    set_user(SetUserRequest);
    /// Disables or enables a user.
    disable_user(DisableUserRequest);
    /// Revokes one certificate, or all certificates of a user.
    revoke(RevokeRequest);
    /// Creates a token for a short-lived certificate of the caller.
    session_token(CreateSessionTokenRequest);
    /// Signs in a user of the identity provider. Only the portal may call it.
    sign_in(SignInRequest);
    /// Unlinks a user from the identity provider, or sets where their roles come from.
    set_sso(SetSsoRequest);
    /// Links a user to an account of the identity provider.
    link_sso(LinkSsoRequest);
    /// Creates a token with which a user logs in.
    login_token(CreateLoginTokenRequest);
    /// Issues a non-renewable certificate for any user.
    create_credential(CreateCredentialRequest);
    /// Issues a new certificate for the caller.
    renew_certificate(RenewCertificateRequest);

    // ServiceService: providers and portals
    /// Adds a service.
    add_service(AddServiceRequest);
    /// Creates a token with which one instance of a service logs in.
    service_token(CreateServiceTokenRequest);
    /// Lists all services.
    services(ListServicesRequest);
    /// Removes a service.
    remove_service(RemoveServiceRequest);

    // ClusterService
    /// Returns the status of the cluster and its coordinators.
    status(StatusRequest);
    /// Creates a token with which a machine joins as a coordinator.
    member_token(CreateMemberTokenRequest);
    /// Makes a coordinator a Raft voter. Idempotent.
    add_member(AddMemberRequest);
    /// Removes a coordinator. Idempotent.
    remove_member(RemoveMemberRequest);
    /// Moves a coordinator's data to the others, and then removes it. Repeat the call until it
    /// reports completion.
    decommission_member(DecommissionMemberRequest);
    /// Reports how well keys, code, outputs and logs are replicated.
    replication_status(ReplicationStatusRequest);
    /// Transfers the leadership to another coordinator. Idempotent.
    transfer_leader(TransferLeaderRequest);
    /// Raises the cluster's feature level by one. Idempotent.
    raise_level(RaiseFeatureLevelRequest);
}

impl Client {
    /// Streams a backup. If the stream breaks, discard the pieces received so far, and call again.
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
        self.call_with_retries(open).await
    }

    /// Streams the log of the pool's setup script on a node. If the stream breaks, call again to
    /// read it from the beginning.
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
        self.call_with_retries(open).await
    }

    /// Pulls an image to a node, and streams the progress.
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
        self.call_with_retries(open).await
    }

    /// Streams the recursive listing of a directory. The stream does not resume if it breaks.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_tree(
        &self,
        request: v1::ListTreeRequest,
    ) -> Result<Streaming<v1::ListTreeResponse>, ClientError> {
        let open = |channel| {
            let mut client = file_service_client::FileServiceClient::new(channel);
            let request = request.clone();
            async move { client.list_tree(request).await }
        };
        self.call_with_retries(open).await
    }

    /// Streams many small files. If the stream breaks, call again for the remaining files.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn read_files(
        &self,
        request: v1::ReadFilesRequest,
    ) -> Result<Streaming<v1::ReadFilesResponse>, ClientError> {
        let open = |channel| {
            let mut client = file_service_client::FileServiceClient::new(channel);
            let request = request.clone();
            async move { client.read_files(request).await }
        };
        self.call_with_retries(open).await
    }

    /// Watches the events of jobs, starting at a Raft log index.
    #[must_use]
    pub fn watch_jobs(&self, request: v1::WatchJobsRequest) -> Watch {
        Watch::for_job_events(self.clone(), request)
    }

    /// Watches all events of the cluster, starting at a Raft log index.
    #[must_use]
    pub fn events(&self, request: v1::EventsRequest) -> Watch {
        Watch::for_all_events(self.clone(), request)
    }

    /// Streams a file of a job or a volume.
    #[must_use]
    pub fn read_file(&self, request: v1::ReadFileRequest) -> FileStream {
        FileStream::new(self.clone(), request)
    }

    /// Streams the logs of an attempt's ranks.
    #[must_use]
    pub fn logs(&self, request: v1::LogsRequest) -> Logs {
        Logs::new(self.clone(), request)
    }
}
