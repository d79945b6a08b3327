//! Starts the parts of an agent and connects them.

use super::{
    AgentDaemon, Options, RunningAgent, ServiceError, health, load_identity, planned_stop,
    power_off, samples,
};
use crate::accounts::AccountCreator;
use crate::checkpoints::NodeCheckpoints;
use crate::cluster::Cluster;
use crate::cluster::link::LeaderRelay;
use crate::cluster::roster::RosterStore;
use crate::driver::{self, Driver, HealthCheckRequest, StageRequest};
use crate::fatal::FatalError;
use crate::file_server::{self, FileServer};
use crate::health::burn_in::BurnIn;
use crate::health::custom_check::CustomCheck;
use crate::health::links::LinkMonitor;
use crate::health::xids::XidStream;
use crate::limits::{SAMPLE_ROUNDS_MAX, STACK_COLLECTIONS_MAX};
use crate::peers::ServedContent;
use crate::peers::{Arbiter, GangLinks, PeerListener};
use crate::pool_images::PoolImagePreloader;
use crate::session::certificate::CertificateRenewer;
use crate::session::health::{
    HealthMonitor, add_links_and_burn_in, add_setup_status, conditions_if_same_boot,
    evaluate_health,
};
use crate::session::lease::{LeaseRenewer, lease_times};
use crate::session::node_details::{self, HostInfo};
use crate::session::{
    AssignmentDelays, SessionState, checkpoints, control, disk_space, inventory_report, metrics,
    output,
};
use crate::setup::{self, SetupState, SetupStatus, SetupTarget};
use crate::staging;
use crate::volume_health::{self, VolumeMounter, VolumeStatus, Watcher};
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::lease_file::ungranted_lease;
use yard_agent_base::node_files::{NodeFiles, NodeIdentityFile};
use yard_agent_base::paths::Paths;
use yard_agent_base::{cache, process};
use yard_agent_data::path_checks::PathChecker;
use yard_agent_shim::samples::UsageSampler;
use yard_common::id::LeaseId;
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_core::agent::{AssignmentId, LeaseDeadlines};
use yard_core::command::PathResult;
use yard_core::lease::LeaseHolder;
use yard_health::ConditionTracker;
use yard_proto::v1;
use yard_runtime::files::DirectoryLock;
use yard_runtime::shutdown::{CancellationToken, TokioTasks};
use yard_runtime::tls::ClientTls;

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::service";
/// The capacity of the queue of fatal errors. The first error stops the agent.
const FATAL_QUEUE_LEN_MAX: usize = 8;
/// The capacity of the queue of staging requests: two for each assignment, such as one to fetch its
/// data and one to release that data.
const STAGE_QUEUE_LEN_MAX: usize = 2 * NODE_ASSIGNMENTS_MAX;
/// The capacity of the queue of new assignments that wait for their gang link, the connection
/// between the shims of a gang.
const GANG_QUEUE_LEN_MAX: usize = 64;

impl AgentDaemon {
    /// Starts the agent.
    ///
    /// # Errors
    /// If the machine has not joined, another agent runs, or the agent's files cannot be read.
    #[expect(clippy::too_many_lines, reason = "it wires all parts together, in order")]
    pub async fn start(options: Options) -> Result<RunningAgent, ServiceError> {
        let node_files = NodeFiles::new(&options.data_dir);
        let identity_file = node_files
            .read_node_identity()?
            .ok_or(ServiceError::NotJoined(options.data_dir.clone()))?;
        let data_dir_lock = DirectoryLock::try_acquire(node_files.directory())
            .map_err(ServiceError::DirectoryInUse)?;
        let identity = load_identity(&node_files, &identity_file)?;
        let seed_addresses =
            [options.coordinators.clone(), identity_file.addresses.clone()].concat();
        let roster_store = RosterStore::load(node_files.clone(), seed_addresses)?;
        let cgroups = options.configure_cgroups(&identity_file);
        let (health_check_options, health_check_requests) =
            health::create_check_channel(&options.health, options.fake_gpu_count.is_some());
        let (stage_tx, stage_rx) = mpsc::channel(STAGE_QUEUE_LEN_MAX);
        let driver = Driver::start(options.driver_options(
            &identity_file,
            &cgroups,
            health_check_options,
            stage_tx,
        ))
        .await?;
        let (fatal_tx, fatal_rx) = mpsc::channel(FATAL_QUEUE_LEN_MAX);
        let mut startup = Startup {
            tls: ClientTls::new(&identity)?,
            tasks: TokioTasks::new(CancellationToken::new()),
            certificate_generation: watch::Sender::new(0),
            fatal_tx,
            identity_file,
            node_files,
            cgroups,
            driver: Arc::new(driver),
            data_dir_lock,
            listener: options.listen_for_peers(&identity).await,
        };

        startup.tls.follow_incarnation(startup.driver.recovered_fence().incarnation);

        // Renew the lease before anything else: running ranks may have only seconds of it left.
        let leader_relay = watch::Sender::new(None);
        let cluster = Cluster::new(
            startup.identity_file.name.clone(),
            startup.tls.clone(),
            roster_store,
            startup.certificate_generation.subscribe(),
        );
        let lease_handles = startup.spawn_lease_renewal(&cluster, leader_relay.subscribe())?;

        // An operator can request a health check; the requests are numbered.
        let requested_check_number_tx =
            watch::Sender::new(startup.node_files.read_requested_check_number()?);
        let setup_state = SetupState::load(&startup.node_files)?;
        let status_channels = StatusChannels::default();
        let HealthMonitorParts { monitor, link_monitor, setup_status_tx } = startup
            .create_health_monitor(
                &options,
                &setup_state,
                &status_channels,
                health_check_requests,
                requested_check_number_tx.subscribe(),
            )
            .await?;
        let paths = Paths::new(&options.data_dir);
        if let Err(error) = metrics::install_metric_reporting(&paths, &options.yard_executable) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot prepare the node for metrics");
        }
        let cache = Arc::new(options.create_cache_manager());
        let (gang_assignment_tx, gang_assignment_rx) = mpsc::channel(GANG_QUEUE_LEN_MAX);
        let session = Arc::new(SessionState {
            node_name: startup.identity_file.name.clone(),
            cluster,
            driver: startup.driver.clone(),
            checkpoints: NodeCheckpoints::new(&paths),
            trees: crate::trees::NodeTrees::new(&paths, cache.clone()),
            outputs: crate::output_verifier::OutputVerifier::new(&paths),
            paths,
            agent_executable: options.subprogram_executable.clone(),
            gpus: crate::session::gpus::GpuSettings {
                ids: options.gpu_ids,
                cluster: startup.identity_file.cluster,
                isolates_gpus: startup.cgroups.isolates_gpus(),
                sysfs_root: options.health.sysfs_root.clone(),
            },
            usage_sampler: UsageSampler::new(options.fake_gpu_load),
            cache,
            images: options.create_image_manager(&startup.cgroups),
            stack_collections: Arc::new(Semaphore::new(STACK_COLLECTIONS_MAX)),
            accounts: AccountCreator::new(&options.accounts),
            temporary_mounts: options
                .create_temporary_mounts(&startup.identity_file, &startup.cgroups),
            node_files: startup.node_files.clone(),
            inventory: monitor.published_inventory.subscribe(),
            node_details: monitor.node_details.subscribe(),
            health_problems: monitor.health_problems.clone(),
            lease: lease_handles.lease_rx,
            new_leases: lease_handles.new_lease_tx,
            arbiter: lease_handles.arbiter,
            certificate_generation: startup.certificate_generation.subscribe(),
            leader_relay,
            fence: watch::Sender::new(startup.driver.recovered_fence()),
            setup_target: watch::Sender::new(SetupTarget {
                desired: setup_state.desired.clone(),
                is_confirmed: false,
            }),
            assignment_delays: status_channels.assignment_delays,
            log_export_problems: status_channels.log_export_problems,
            evacuation: output::EvacuationState::new(options.power_off.is_enabled()),
            lost_logs: output::LostLogs::default(),
            spare_assignments: watch::Sender::default(),
            requested_check_number: requested_check_number_tx,
            link_reset_number: watch::Sender::new(None),
            path_checks: watch::Sender::new(None),
            volume_mounter: Arc::new(VolumeMounter::new(
                status_channels.volumes,
                options.volume_proxy.clone(),
            )),
            file_server: Arc::new(FileServer {
                desired_tx: watch::Sender::new(None),
                status_rx: status_channels.served_directories.subscribe(),
            }),
            cloud: options.cloud.clone(),
            new_gang_assignments: gang_assignment_tx,
        });

        startup.spawn_file_server(&session, status_channels.served_directories);
        startup.spawn_path_checks(&session, &options, status_channels.path_results);
        startup.spawn_setup(&session, &options, setup_state, setup_status_tx);
        startup.spawn_peers(&session, gang_assignment_rx);
        startup.spawn_staging(&session, &options, stage_rx);
        startup.spawn_volume_watcher(&session);
        let stop = startup.tasks.stop_token();
        startup.spawn_fallible("control stream", control::run(session.clone(), stop.clone()));
        startup.spawn_fallible("health", monitor.run(stop.clone()));
        let link_reset_number = session.link_reset_number.subscribe();
        startup.tasks.spawn("links", link_monitor.run(link_reset_number, stop.clone()));
        startup.spawn_fallible("output", output::run(session.clone(), stop.clone()));
        startup.tasks.spawn("checkpoints", checkpoints::run(session.clone(), stop.clone()));
        startup.tasks.spawn("disk space", disk_space::run(session.clone(), stop.clone()));
        startup.spawn_cache_tasks(&session, status_channels.pool_images);
        let (samples_tx, samples_rx) = mpsc::channel(SAMPLE_ROUNDS_MAX);
        startup.tasks.spawn("samples", samples::run(session.clone(), samples_tx, stop.clone()));
        startup.tasks.spawn("metrics", metrics::run(session.clone(), samples_rx, stop.clone()));
        if options.power_off.is_enabled() {
            let power_off_monitor =
                power_off::run(session.clone(), options.power_off.clone(), stop.clone());
            startup.tasks.spawn("power off", power_off_monitor);
        }
        let certificate_generation = startup.certificate_generation.clone();
        let certificate_renewer =
            CertificateRenewer { session: session.clone(), identity, certificate_generation };
        startup.spawn_fallible("certificate", certificate_renewer.run(stop));

        let mut maintenance_task = TokioTasks::default();
        let maintenance_manager =
            planned_stop::manage_maintenance(session.clone(), maintenance_task.stop_token());
        maintenance_task.spawn(
            "maintenance",
            run_and_report_fatal_error(startup.fatal_tx.clone(), maintenance_manager),
        );

        Ok(RunningAgent {
            identity_file: startup.identity_file,
            session,
            driver: startup.driver,
            tasks: startup.tasks,
            maintenance_task,
            fatal_rx,
            certificate_generation: startup.certificate_generation,
            maintenance_window_ms: options.maintenance_window_ms,
            _data_dir_lock: startup.data_dir_lock,
        })
    }
}

/// The channels on which parts of the agent publish their status to the [`HealthMonitor`].
#[derive(Default)]
struct StatusChannels {
    assignment_delays: watch::Sender<AssignmentDelays>,
    log_export_problems: watch::Sender<Vec<v1::LateOutput>>,
    path_results: watch::Sender<Vec<PathResult>>,
    volumes: watch::Sender<Vec<VolumeStatus>>,
    served_directories: watch::Sender<Vec<v1::ServedDirectory>>,
    pool_images: watch::Sender<Vec<v1::PoolImageCheck>>,
}

/// The health monitor, and two of its inputs, which are created with it.
struct HealthMonitorParts {
    monitor: HealthMonitor,
    /// Monitors the node's network links, which are unrelated to gang links.
    link_monitor: LinkMonitor,
    /// The channel for the status of the pool's setup script.
    setup_status_tx: watch::Sender<SetupStatus>,
}

/// The handles through which other Tokio tasks reach the one that renews the lease.
struct LeaseHandles {
    /// The current lease and its deadlines.
    lease_rx: watch::Receiver<LeaseDeadlines>,
    /// Passes on the id of each new lease that the leader grants.
    new_lease_tx: mpsc::Sender<LeaseId>,
    arbiter: Arbiter,
}

/// The parts of the agent that are created first, and that the later steps of its start share.
struct Startup {
    identity_file: NodeIdentityFile,
    node_files: NodeFiles,
    cgroups: CgroupSupport,
    tls: Arc<ClientTls>,
    driver: Arc<driver::DriverHandle>,
    tasks: TokioTasks,
    /// The number of certificate renewals so far. It is unrelated to the generation of a desired
    /// set.
    certificate_generation: watch::Sender<u64>,
    fatal_tx: mpsc::Sender<FatalError>,
    data_dir_lock: DirectoryLock,
    /// The listener for other agents, or the reason why there is none; `None` if no port is needed.
    listener: Option<Result<PeerListener, String>>,
}

impl Startup {
    /// Spawns a Tokio task whose error stops the agent.
    fn spawn_fallible(
        &mut self,
        name: &'static str,
        task: impl Future<Output = Result<(), FatalError>> + Send + 'static,
    ) {
        self.tasks.spawn(name, run_and_report_fatal_error(self.fatal_tx.clone(), task));
    }

    /// Spawns the Tokio tasks that renew the lease, and forward its deadlines to the driver.
    fn spawn_lease_renewal(
        &mut self,
        cluster: &Arc<Cluster>,
        leader_relay: watch::Receiver<Option<LeaderRelay>>,
    ) -> Result<LeaseHandles, ServiceError> {
        let fence = self.driver.recovered_fence();
        let stored_lease_id = self.node_files.read_lease()?.map(|file| file.lease_at(fence));
        let lease_id = stored_lease_id.unwrap_or(self.identity_file.lease);
        let (lease_tx, lease_rx) = watch::channel(ungranted_lease(lease_id));
        let arbiter = Arbiter::load(self.node_files.clone(), lease_rx.clone())?;
        let (new_lease_tx, new_lease_rx) = mpsc::channel(1);
        let renewer = LeaseRenewer {
            holder: LeaseHolder::new(
                self.identity_file.node,
                lease_id,
                lease_times(self.identity_file.lease_ms),
            ),
            cluster: cluster.clone(),
            // The node's arbiters and its fence time, as the leader set them. These are not Raft
            // terms.
            arbiter_terms: arbiter.subscribe_to_terms(),
            leader_relay,
            new_lease_ids: new_lease_rx,
            deadlines_tx: lease_tx,
        };
        let stop = self.tasks.stop_token();
        self.tasks.spawn("renewals", renewer.run(stop.clone()));
        let forwarder = forward_lease_deadlines(self.driver.clone(), lease_rx.clone(), stop);
        self.spawn_fallible("deadlines", forwarder);
        Ok(LeaseHandles { lease_rx, new_lease_tx, arbiter })
    }

    /// The port for other agents, or why there is none. Port 0 means that no port is needed.
    fn peer_port(&self) -> Result<u16, String> {
        match &self.listener {
            None => Ok(0),
            Some(Ok(listener)) => Ok(listener.port()),
            Some(Err(reason)) => Err(reason.clone()),
        }
    }

    /// Collects the first inventory of the node, which may be slow, and builds the health monitor
    /// from it.
    #[expect(clippy::too_many_lines, reason = "it wires the monitor to all of its inputs")]
    async fn create_health_monitor(
        &self,
        options: &Options,
        setup_state: &SetupState,
        status_channels: &StatusChannels,
        driver_check_requests: mpsc::Receiver<HealthCheckRequest>,
        requested_check_number_rx: watch::Receiver<u32>,
    ) -> Result<HealthMonitorParts, ServiceError> {
        // If the agent had to reset its state without a reboot, it reports a replacement for the
        // kernel's boot id.
        let replacement_boot_id = self
            .node_files
            .read_replacement_boot(process::boot_id().map_err(ServiceError::BootId)?)?;
        let inventory_options =
            options.inventory_options(&self.identity_file, replacement_boot_id, self.peer_port());
        let probe = inventory_report::start_gpu_probe(
            &inventory_options,
            &options.health,
            options.job_process_matcher(&self.identity_file),
        );
        let probe = probe.map_err(ServiceError::SpawnThread)?;
        let probe_round = probe.client().run_fresh_round().await;
        let gpu_numa_nodes = probe_round.scan.gpu_numa_nodes();
        // The base inventory has no GPUs. `evaluate_health` adds those of the latest probe.
        let no_gpus = Vec::new();
        let scan =
            inventory_report::scan_node(&inventory_options, &self.cgroups, no_gpus, gpu_numa_nodes)
                .await?;
        let node = &self.identity_file.name;
        let gpu_detection = probe_round.detection.describe(scan.hardware.pci_gpu_count);
        tracing::info!(
            target: LOG_TARGET,
            node,
            kernel = scan.kernel_release,
            cgroups = scan.cgroup_description,
            gpus = gpu_detection,
            "hardware detected"
        );
        let host_info = HostInfo {
            hostname: scan.hostname,
            kernel: scan.kernel_release,
            cgroups: scan.cgroup_description,
            hardware: scan.hardware,
            memory_reserved_bytes: scan.memory_reserved_bytes,
        };
        let mut base_inventory = scan.inventory;
        let previous_inventory = self.node_files.read_inventory()?;
        base_inventory.completed_health_check_number = previous_inventory
            .as_ref()
            .map_or(0, |inventory| inventory.completed_health_check_number);
        // Results of path checks from this boot remain valid until the paths are checked again.
        let same_boot_inventory = previous_inventory
            .as_ref()
            .filter(|inventory| inventory.boot_id == base_inventory.boot_id);
        base_inventory.path_results =
            same_boot_inventory.and_then(|inventory| inventory.path_results.clone());
        status_channels
            .path_results
            .send_replace(base_inventory.path_results.clone().unwrap_or_default());
        let previous_inventory = previous_inventory.unwrap_or_else(|| base_inventory.clone());
        let conditions = conditions_if_same_boot(&previous_inventory, base_inventory.boot_id);
        let mut condition_tracker =
            ConditionTracker::new(options.health.xid_overrides.clone(), conditions);
        let health_problems = options.startup_health_problems(&self.cgroups);
        let setup_status_tx = watch::Sender::new(setup_state.stored_status(base_inventory.boot_id));
        // This changes only the inventory: the copy of the health problems is discarded.
        add_setup_status(
            &mut base_inventory,
            &mut health_problems.clone(),
            &setup_status_tx.borrow(),
        );
        let mut inventory = evaluate_health(
            &mut condition_tracker,
            &previous_inventory,
            base_inventory.clone(),
            &probe_round,
            &health_problems,
        );
        // Even the first inventory must have the conditions of network links and of the burn-in
        // test. Otherwise, a restart of the agent would briefly let jobs onto a blocked node.
        let link_monitor = LinkMonitor::load(&options.health, &self.node_files);
        let link_conditions = link_monitor.conditions.subscribe();
        let mut burn_in = BurnIn::load(&options.health, &self.node_files, self.driver.clone());
        add_links_and_burn_in(&mut inventory, &link_conditions, &mut burn_in);
        // A failure is not fatal: a full disk must not keep the agent from managing the jobs that
        // run here, and the previously saved inventory is good enough for now.
        if let Err(error) = self.node_files.save_inventory(&inventory) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot save the inventory");
        }
        let xid_stream = match options.fake_gpu_count {
            Some(_) => XidStream::empty(),
            None => XidStream::start(
                &options.health,
                probe.nvml_unload_flag(),
                self.node_files.clone(),
                base_inventory.boot_id,
            )
            .map_err(ServiceError::SpawnThread)?,
        };
        let published_setup_status = setup_status_tx.borrow().clone();
        let monitor = HealthMonitor {
            inventory_options,
            cgroups: self.cgroups.clone(),
            node_files: self.node_files.clone(),
            agent_driver: self.driver.clone(),
            probe,
            xid_events: xid_stream,
            condition_tracker,
            driver_check_requests,
            should_probe_around_jobs: options.health.checks_gpus_before_jobs,
            custom_check: Arc::new(CustomCheck::new(options.health.custom_check_argv.clone())),
            burn_in,
            link_conditions,
            health_problems: watch::Sender::new(health_problems),
            assignment_delays: status_channels.assignment_delays.subscribe(),
            log_export_problems: status_channels.log_export_problems.subscribe(),
            setup_status: setup_status_tx.subscribe(),
            published_setup_status,
            path_results: status_channels.path_results.subscribe(),
            volumes: status_channels.volumes.subscribe(),
            served_directories: status_channels.served_directories.subscribe(),
            pool_images: status_channels.pool_images.subscribe(),
            requested_check_number: requested_check_number_rx,
            base_inventory,
            published_inventory: watch::Sender::new(inventory),
            node_details: watch::Sender::new(node_details::build_node_details(
                &host_info,
                &probe_round,
            )),
            host_info,
            running_checks: JoinSet::new(),
        };
        Ok(HealthMonitorParts { monitor, link_monitor, setup_status_tx })
    }

    /// Spawns the Tokio task that serves directories of this node to other nodes.
    fn spawn_file_server(
        &mut self,
        session: &SessionState,
        status_tx: watch::Sender<Vec<v1::ServedDirectory>>,
    ) {
        let cgroups = self.cgroups.clone();
        let peer_port = self.peer_port();
        let desired_rx = session.file_server.desired_tx.subscribe();
        let supervisor = file_server::Supervisor::new(
            &session.paths,
            cgroups,
            &peer_port,
            desired_rx,
            status_tx,
        );
        self.tasks.spawn("file server", supervisor.run(self.tasks.stop_token()));
    }

    /// Spawns the Tokio task that checks the paths that the pool and its jobs require.
    fn spawn_path_checks(
        &mut self,
        session: &SessionState,
        options: &Options,
        results_tx: watch::Sender<Vec<PathResult>>,
    ) {
        let checker = PathChecker {
            yard_executable: options.subprogram_executable.clone(),
            search_path: options.job_search_path.clone(),
            dropped_groups: session.temporary_mounts.account_policy.dropped_groups.clone(),
            requested_checks: session.path_checks.subscribe(),
            results: results_tx,
        };
        self.tasks.spawn("path checks", checker.run(self.tasks.stop_token()));
    }

    /// Spawns the Tokio task that runs the pool's setup script.
    fn spawn_setup(
        &mut self,
        session: &SessionState,
        options: &Options,
        setup_state: SetupState,
        status_tx: watch::Sender<SetupStatus>,
    ) {
        let context = setup::SetupContext {
            options: options.setup.clone(),
            node_name: self.identity_file.name.clone(),
            paths: session.paths.clone(),
            cgroups: self.cgroups.clone(),
            boot: session.inventory.borrow().boot_id,
        };
        let runner = setup::SetupRunner {
            context,
            node_files: self.node_files.clone(),
            state: setup_state,
            target_rx: session.setup_target.subscribe(),
            requested_check_number_rx: session.requested_check_number.subscribe(),
            status_tx,
        };
        self.spawn_fallible("setup", runner.run(self.tasks.stop_token()));
    }

    /// Spawns the Tokio tasks that accept connections from other agents, and maintain the gang
    /// links of this node's shims.
    fn spawn_peers(
        &mut self,
        session: &SessionState,
        gang_assignment_rx: mpsc::Receiver<AssignmentId>,
    ) {
        let stop = self.tasks.stop_token();
        if let Some(Ok(listener)) = self.listener.take() {
            let trees = session.trees.clone();
            let server = listener.run(
                session.paths.clone(),
                ServedContent {
                    images: session.images.clone(),
                    checkpoints: session.checkpoints.store.clone(),
                    segments: Box::new(move |request, permit| trees.serve(request, permit)),
                },
                session.arbiter.clone(),
                (
                    self.node_files.directory().to_path_buf(),
                    self.certificate_generation.subscribe(),
                ),
                stop.clone(),
            );
            self.tasks.spawn("peers", server);
        }
        let links = GangLinks {
            node_name: session.node_name.clone(),
            paths: session.paths.clone(),
            tls: self.tls.clone(),
            roster_rx: session.cluster.roster_store.subscribe(),
        };
        self.tasks.spawn("links", links.run(gang_assignment_rx, stop));
    }

    fn spawn_staging(
        &mut self,
        session: &Arc<SessionState>,
        options: &Options,
        stage_rx: mpsc::Receiver<StageRequest>,
    ) {
        let context = Arc::new(staging::StageContext {
            node_name: session.node_name.clone(),
            paths: session.paths.clone(),
            agent_executable: session.agent_executable.clone(),
            cluster: session.cluster.clone(),
            driver: session.driver.clone(),
            checkpoints: session.checkpoints.clone(),
            accounts: session.accounts.clone(),
            dropped_groups: session.temporary_mounts.account_policy.dropped_groups.clone(),
            images: session.images.clone(),
            volumes: session.volume_mounter.clone(),
            file_server: session.file_server.clone(),
            batch_servers: staging::BatchServers::adopt(session.clone()),
            servers: staging::Servers::default(),
            program_download_lock: options.setup.is_allowed.then(Default::default),
            session: session.clone(),
        });
        let spare_rx = session.spare_assignments.subscribe();
        let prefetch = staging::prefetch::run(context.clone(), spare_rx, self.tasks.stop_token());
        self.tasks.spawn("prefetch", prefetch);
        self.tasks.spawn("stages", staging::run(context, stage_rx, self.tasks.stop_token()));
    }

    fn spawn_volume_watcher(&mut self, session: &SessionState) {
        let watcher = Watcher::new(volume_health::WatcherContext {
            node_name: session.node_name.clone(),
            paths: session.paths.clone(),
            yard_executable: session.agent_executable.clone(),
            driver: session.driver.clone(),
            mounter: session.volume_mounter.clone(),
            cluster: session.cluster.clone(),
        });
        self.tasks.spawn("volumes", watcher.run(self.tasks.stop_token()));
    }

    /// Spawns the Tokio tasks that evict old cache entries, and preload the pool's images.
    fn spawn_cache_tasks(
        &mut self,
        session: &SessionState,
        results_tx: watch::Sender<Vec<v1::PoolImageCheck>>,
    ) {
        let stop = self.tasks.stop_token();
        let images = session.images.clone();
        let eviction = cache::run_eviction_loop(
            session.cache.clone(),
            move || images.protected_entries(),
            stop.clone(),
        );
        self.tasks.spawn("cache", eviction);
        let images = session.images.clone();
        let cluster = session.cluster.clone();
        self.tasks.spawn("images", PoolImagePreloader { images, cluster, results_tx }.run(stop));
    }
}

/// Forwards the newest lease deadlines to the driver, and fails when the driver has stopped.
async fn forward_lease_deadlines(
    driver: Arc<driver::DriverHandle>,
    mut lease_rx: watch::Receiver<LeaseDeadlines>,
    stop: CancellationToken,
) -> Result<(), FatalError> {
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            change_result = lease_rx.changed() => {
                if change_result.is_err() {
                    return Ok(());
                }
                let lease = *lease_rx.borrow_and_update();
                driver.apply_lease(lease).await.map_err(|_| FatalError::DriverStopped)?;
            }
            () = driver.wait_until_stopped() => return Err(FatalError::DriverStopped),
        }
    }
}

/// Runs a future, and sends its error to the [`RunningAgent`](super::RunningAgent).
async fn run_and_report_fatal_error(
    fatal_tx: mpsc::Sender<FatalError>,
    task: impl Future<Output = Result<(), FatalError>>,
) {
    if let Err(error) = task.await {
        // Without a receiver, the agent is already stopping.
        let _ = fatal_tx.send(error).await;
    }
}
