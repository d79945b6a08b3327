//! Starts the parts of an agent and connects them.

use super::{
    Handle, Options, Service, ServiceError, health, load_identity, planned_stop, power_off, samples,
};
use crate::accounts::Accounts;
use crate::cluster::Cluster;
use crate::cluster::link::LeaderRelay;
use crate::cluster::roster::Rosters;
use crate::code_cache::CodeCache;
use crate::driver::{self, Check, Driver, StageOrder};
use crate::fatal::Fatal;
use crate::file_server::{self, FileServer};
use crate::health::command::Command;
use crate::health::xids::Xids;
use crate::limits::SAMPLE_ROUNDS_MAX;
use crate::peers::{Arbiter, Links, Listener};
use crate::pool_images::PoolImages;
use crate::session::certificate::Renewer;
use crate::session::health::{
    Findings, HealthMonitor, add_setup_status, conditions_of, evaluate_health,
};
use crate::session::lease::{LeaseRenewer, lease_times};
use crate::session::metrics;
use crate::session::node_facts::{self, MachineInfo};
use crate::session::{Delays, Shared, control, disk_space, inventory_report, output};
use crate::setup::{self, SetupFile, SetupRequest, SetupStatus};
use crate::staging;
use crate::volume_health::{self, VolumeStatus, Volumes, Watcher};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::lease_file::not_held;
use yard_agent_base::node_files::{NodeFile, NodeFiles};
use yard_agent_base::paths::Paths;
use yard_agent_base::{cache, process};
use yard_agent_data::path_checks::PathChecker;
use yard_agent_shim::samples::Samples;
use yard_common::id::LeaseId;
use yard_common::limits::NODE_ASSIGNMENTS_MAX;
use yard_core::agent::{AssignmentId, Lease};
use yard_core::command::PathResult;
use yard_core::lease::LeaseHolder;
use yard_health::ConditionTracker;
use yard_proto::v1;
use yard_runtime::files::FolderLock;
use yard_runtime::shutdown::{CancellationToken, Tasks};
use yard_runtime::tls::ClientTls;

/// The `tracing` target of this module. Log filters refer to it, so it is not the module's path.
const LOG_TARGET: &str = "yard_agent::service";
/// Fatal errors that may be queued; the first one stops the agent.
const FATALS_MAX: usize = 8;
/// Queued requests for staging: each assignment may have one to fetch its data and one to release
/// it.
const STAGE_ORDERS_MAX: usize = 2 * NODE_ASSIGNMENTS_MAX;
/// New assignments that wait for their gang link.
const LINKED_MAX: usize = 64;

impl Service {
    /// Starts the agent.
    ///
    /// # Errors
    /// If the machine has not joined, another agent runs, or the agent's files cannot be read.
    #[expect(clippy::too_many_lines, reason = "it wires all parts together, in order")]
    pub async fn start(options: Options) -> Result<Handle, ServiceError> {
        let node_files = NodeFiles::new(&options.directory);
        let node_file =
            node_files.node()?.ok_or(ServiceError::NotJoined(options.directory.clone()))?;
        let data_dir_lock =
            FolderLock::take(node_files.directory()).map_err(ServiceError::InUse)?;
        let identity = load_identity(&node_files, &node_file)?;
        let seed_addresses = [options.coordinators.clone(), node_file.addresses.clone()].concat();
        let rosters = Rosters::load(node_files.clone(), seed_addresses)?;
        let cgroups = options.cgroups(&node_file);
        let (checks, check_requests) = health::checks(&options.health, options.gpus_fake.is_some());
        let (stage_tx, stage_rx) = mpsc::channel(STAGE_ORDERS_MAX);
        let driver = Driver::start(options.driver(&node_file, &cgroups, checks, stage_tx)).await?;
        let (fatal_tx, fatal_rx) = mpsc::channel(FATALS_MAX);
        let mut startup = Startup {
            tls: ClientTls::new(&identity)?,
            tasks: Tasks::new(CancellationToken::new()),
            certificates: watch::Sender::new(0),
            fatal: fatal_tx,
            node: node_file,
            node_files,
            cgroups,
            driver: Arc::new(driver),
            lock: data_dir_lock,
            listener: options.listen_for_peers(&identity).await,
        };

        // Renew the lease before anything else: ranks may be in its last seconds.
        let leader_relay = watch::Sender::new(None);
        let cluster = Cluster::new(
            startup.node.name.clone(),
            startup.tls.clone(),
            rosters,
            startup.certificates.subscribe(),
        );
        let lease_handles = startup.spawn_lease_renewal(&cluster, leader_relay.subscribe())?;

        let requested_check_tx = watch::Sender::new(startup.node_files.requested_check()?);
        let setup_file = SetupFile::load(&startup.node_files)?;
        let status_channels = StatusChannels::default();
        let Inspection { monitor, setup_status } = startup
            .inspect_machine(
                &options,
                &setup_file,
                &status_channels,
                check_requests,
                requested_check_tx.subscribe(),
            )
            .await?;
        let paths = Paths::new(&options.directory);
        if let Err(error) = metrics::prepare(&paths, &options.program) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot prepare the node for metrics");
        }
        let code_cache = Arc::new(CodeCache::new(&paths));
        let (link_tx, link_rx) = mpsc::channel(LINKED_MAX);
        let shared = Arc::new(Shared {
            name: startup.node.name.clone(),
            cluster,
            driver: startup.driver.clone(),
            paths,
            program: options.program.clone(),
            samples: Samples::default(),
            cache: Arc::new(options.cache()),
            images: options.images(&startup.cgroups),
            accounts: Accounts::new(&options.accounts),
            temporary_mounts: options.temporary_mounts(&startup.node, &startup.cgroups),
            node_files: startup.node_files.clone(),
            inventory: monitor.inventory.subscribe(),
            facts: monitor.facts.subscribe(),
            findings: monitor.findings.clone(),
            lease: lease_handles.held,
            new_leases: lease_handles.new_leases,
            arbiter: lease_handles.arbiter,
            certificate: startup.certificates.subscribe(),
            leader_relay,
            fence: watch::Sender::new(startup.driver.recovered_fence()),
            setup: watch::Sender::new(SetupRequest {
                desired: setup_file.desired.clone(),
                is_confirmed: false,
            }),
            delays: status_channels.delays,
            late_exports: status_channels.late_output,
            evacuation: output::Evacuations::new(options.power_off.is_enabled()),
            lost_logs: output::LostLogs::default(),
            self_check: requested_check_tx,
            path_checks: watch::Sender::new(None),
            volumes: Arc::new(Volumes::new(status_channels.volumes, options.volume_proxy.clone())),
            file_server: Arc::new(FileServer {
                desired: watch::Sender::new(None),
                status_rx: status_channels.served.subscribe(),
            }),
            cloud: options.cloud.clone(),
            linked: link_tx,
        });

        startup.spawn_file_server(&shared, status_channels.served);
        startup.spawn_path_checks(&shared, &options, status_channels.paths);
        startup.spawn_setup(&shared, &options, setup_file, setup_status);
        startup.spawn_peers(&shared, code_cache.clone(), link_rx);
        startup.spawn_staging(&shared, code_cache, stage_rx);
        startup.spawn_volume_watcher(&shared);
        let stop = startup.tasks.token();
        startup.spawn_fallible("control stream", control::run(shared.clone(), stop.clone()));
        startup.spawn_fallible("health", monitor.run(stop.clone()));
        startup.spawn_fallible("output", output::run(shared.clone(), stop.clone()));
        startup.tasks.spawn("disk space", disk_space::watch(shared.clone(), stop.clone()));
        startup.spawn_cache_tasks(&shared, status_channels.pool_images);
        let (samples_tx, samples_rx) = mpsc::channel(SAMPLE_ROUNDS_MAX);
        startup.tasks.spawn("samples", samples::run(shared.clone(), samples_tx, stop.clone()));
        startup.tasks.spawn("metrics", metrics::run(shared.clone(), samples_rx, stop.clone()));
        if options.power_off.is_enabled() {
            let power_off_monitor =
                power_off::run(shared.clone(), options.power_off.clone(), stop.clone());
            startup.tasks.spawn("power off", power_off_monitor);
        }
        let certificate_generation = startup.certificates.clone();
        let certificate_renewer =
            Renewer { shared: shared.clone(), identity, generation: certificate_generation };
        startup.spawn_fallible("certificate", certificate_renewer.run(stop));

        let mut maintenance_task = Tasks::default();
        let maintenance_manager =
            planned_stop::manage_maintenance(shared.clone(), maintenance_task.token());
        maintenance_task.spawn("return", report_fatal(startup.fatal.clone(), maintenance_manager));

        Ok(Handle {
            node: startup.node,
            shared,
            driver: startup.driver,
            tasks: startup.tasks,
            maintenance: maintenance_task,
            fatal: fatal_rx,
            certificates: startup.certificates,
            maintenance_ms: options.maintenance_ms,
            _lock: startup.lock,
        })
    }
}

/// The channels on which parts of the agent publish their status to the [`HealthMonitor`].
#[derive(Default)]
struct StatusChannels {
    delays: watch::Sender<Delays>,
    late_output: watch::Sender<Vec<v1::LateOutput>>,
    paths: watch::Sender<Vec<PathResult>>,
    volumes: watch::Sender<Vec<VolumeStatus>>,
    served: watch::Sender<Vec<v1::ServedDirectory>>,
    pool_images: watch::Sender<Vec<v1::PoolImageCheck>>,
}

/// The health monitor, and the channel on which it expects the status of the pool's setup.
struct Inspection {
    monitor: HealthMonitor,
    setup_status: watch::Sender<SetupStatus>,
}

/// The handles through which other Tokio tasks reach the one that renews the lease.
struct LeaseHandles {
    /// The current lease and its deadlines.
    held: watch::Receiver<Lease>,
    /// Passes on the id of each new lease that the leader grants.
    new_leases: mpsc::Sender<LeaseId>,
    arbiter: Arbiter,
}

/// The parts of the agent that exist while it starts.
struct Startup {
    node: NodeFile,
    node_files: NodeFiles,
    cgroups: CgroupSupport,
    tls: Arc<ClientTls>,
    driver: Arc<driver::Handle>,
    tasks: Tasks,
    /// Incremented with each new certificate.
    certificates: watch::Sender<u64>,
    fatal: mpsc::Sender<Fatal>,
    lock: FolderLock,
    /// The listener for other agents, or the reason why there is none; `None` if no port is needed.
    listener: Option<Result<Listener, String>>,
}

impl Startup {
    /// Spawns a Tokio task whose error stops the agent.
    fn spawn_fallible(
        &mut self,
        name: &'static str,
        task: impl Future<Output = Result<(), Fatal>> + Send + 'static,
    ) {
        self.tasks.spawn(name, report_fatal(self.fatal.clone(), task));
    }

    /// Renews the lease, and forwards its deadlines to the driver.
    fn spawn_lease_renewal(
        &mut self,
        cluster: &Arc<Cluster>,
        leader_relay: watch::Receiver<Option<LeaderRelay>>,
    ) -> Result<LeaseHandles, ServiceError> {
        let fence = self.driver.recovered_fence();
        let stored_lease_id = self.node_files.lease()?.map(|file| file.lease_at(fence));
        let lease_id = stored_lease_id.unwrap_or(self.node.lease);
        let (lease_tx, lease_rx) = watch::channel(not_held(lease_id));
        let arbiter = Arbiter::load(self.node_files.clone(), lease_rx.clone())?;
        let (new_lease_tx, new_lease_rx) = mpsc::channel(1);
        let renewer = LeaseRenewer {
            holder: LeaseHolder::new(self.node.node, lease_id, lease_times(self.node.lease_ms)),
            cluster: cluster.clone(),
            terms: arbiter.watch(),
            leader_relay,
            new_leases: new_lease_rx,
            held: lease_tx,
        };
        let stop = self.tasks.token();
        self.tasks.spawn("renewals", renewer.run(stop.clone()));
        let forwarder = forward_deadlines(self.driver.clone(), lease_rx.clone(), stop);
        self.spawn_fallible("deadlines", forwarder);
        Ok(LeaseHandles { held: lease_rx, new_leases: new_lease_tx, arbiter })
    }

    /// The port for other agents, or why there is none; 0: no port is needed.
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
    async fn inspect_machine(
        &self,
        options: &Options,
        setup_file: &SetupFile,
        status_channels: &StatusChannels,
        check_requests: mpsc::Receiver<Check>,
        requested_check_rx: watch::Receiver<u32>,
    ) -> Result<Inspection, ServiceError> {
        let boot_id_override =
            self.node_files.boot(process::boot_id().map_err(ServiceError::Boot)?)?;
        let inventory_options = options.inventory(&self.node, boot_id_override, self.peer_port());
        let probe = inventory_report::probe(
            &inventory_options,
            &options.health,
            options.own_processes(&self.node),
        );
        let probe = probe.map_err(ServiceError::Threads)?;
        let round = probe.watch().fresh_round().await;
        let gpu_numa_nodes = round.scan.numa_nodes();
        let scan =
            inventory_report::scan(&inventory_options, &self.cgroups, Vec::new(), gpu_numa_nodes)
                .await?;
        let node = &self.node.name;
        let gpus = round.finding.to_string();
        tracing::info!(
            target: LOG_TARGET,
            node,
            kernel = scan.kernel,
            cgroups = scan.cgroups,
            gpus,
            "hardware detected"
        );
        let machine = MachineInfo {
            hostname: scan.hostname,
            kernel: scan.kernel,
            cgroups: scan.cgroups,
            hardware: scan.hardware,
            memory_reserved: scan.memory_reserved,
        };
        let mut base_inventory = scan.inventory;
        let previous_inventory = self.node_files.inventory()?;
        base_inventory.checked =
            previous_inventory.as_ref().map_or(0, |inventory| inventory.checked);
        // Results of path checks from this boot remain valid until the paths are checked again.
        let same_boot_inventory =
            previous_inventory.as_ref().filter(|inventory| inventory.boot == base_inventory.boot);
        base_inventory.looked = same_boot_inventory.and_then(|inventory| inventory.looked.clone());
        status_channels.paths.send_replace(base_inventory.looked.clone().unwrap_or_default());
        let previous_inventory = previous_inventory.unwrap_or_else(|| base_inventory.clone());
        let conditions = conditions_of(&previous_inventory, base_inventory.boot);
        let mut tracker = ConditionTracker::new(options.health.rules.clone(), conditions);
        let findings = Findings::new();
        let setup_status = watch::Sender::new(setup_file.initial_status(base_inventory.boot));
        add_setup_status(&mut base_inventory, &mut findings.clone(), &setup_status.borrow());
        let inventory = evaluate_health(
            &mut tracker,
            &previous_inventory,
            base_inventory.clone(),
            &round,
            &findings,
        );
        // A failure is not fatal: a full disk must not keep the agent from managing the jobs that
        // run here, and the previously saved inventory is good enough for now.
        if let Err(error) = self.node_files.save_inventory(&inventory) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot save the inventory");
        }
        let xids = match options.gpus_fake {
            Some(_) => Xids::none(),
            None => Xids::start(
                &options.health,
                probe.release(),
                self.node_files.clone(),
                base_inventory.boot,
            )
            .map_err(ServiceError::Threads)?,
        };
        let reported_setup_status = setup_status.borrow().clone();
        let monitor = HealthMonitor {
            options: inventory_options,
            cgroups: self.cgroups.clone(),
            node_files: self.node_files.clone(),
            driver: self.driver.clone(),
            probe,
            xids,
            tracker,
            check_requests,
            probes_before_jobs: options.health.before_jobs,
            command: Arc::new(Command::new(options.health.command.clone())),
            findings: watch::Sender::new(findings),
            delays: status_channels.delays.subscribe(),
            late_exports: status_channels.late_output.subscribe(),
            setup: setup_status.subscribe(),
            setup_reported: reported_setup_status,
            path_results: status_channels.paths.subscribe(),
            volumes: status_channels.volumes.subscribe(),
            served: status_channels.served.subscribe(),
            pool_images: status_channels.pool_images.subscribe(),
            requested_check: requested_check_rx,
            base: base_inventory,
            inventory: watch::Sender::new(inventory),
            facts: watch::Sender::new(node_facts::facts(&machine, &round)),
            machine,
            checks: JoinSet::new(),
        };
        Ok(Inspection { monitor, setup_status })
    }

    /// Serves directories of this node to other nodes.
    fn spawn_file_server(
        &mut self,
        shared: &Shared,
        status_tx: watch::Sender<Vec<v1::ServedDirectory>>,
    ) {
        let cgroups = self.cgroups.clone();
        let peer_port = self.peer_port();
        let desired_rx = shared.file_server.desired.subscribe();
        let supervisor =
            file_server::Supervisor::new(&shared.paths, cgroups, &peer_port, desired_rx, status_tx);
        self.tasks.spawn("file server", supervisor.run(self.tasks.token()));
    }

    /// Checks the paths that the pool and its jobs require.
    fn spawn_path_checks(
        &mut self,
        shared: &Shared,
        options: &Options,
        results_tx: watch::Sender<Vec<PathResult>>,
    ) {
        let checker = PathChecker {
            program: options.program.clone(),
            directories: options.job_path.clone(),
            dropped_groups: shared.temporary_mounts.policy.dropped_groups.clone(),
            requested: shared.path_checks.subscribe(),
            results: results_tx,
        };
        self.tasks.spawn("looks", checker.run(self.tasks.token()));
    }

    /// Runs the pool's setup.
    fn spawn_setup(
        &mut self,
        shared: &Shared,
        options: &Options,
        setup_file: SetupFile,
        status_tx: watch::Sender<SetupStatus>,
    ) {
        let context = setup::SetupContext {
            options: options.setup.clone(),
            node: self.node.name.clone(),
            paths: shared.paths.clone(),
            cgroups: self.cgroups.clone(),
            boot: shared.inventory.borrow().boot,
        };
        let runner = setup::Runner {
            context,
            node_files: self.node_files.clone(),
            file: setup_file,
            request_rx: shared.setup.subscribe(),
            check_rx: shared.self_check.subscribe(),
            status_tx,
        };
        self.spawn_fallible("setup", runner.run(self.tasks.token()));
    }

    /// Accepts connections from other agents, and maintains the gang links of this node's shims.
    fn spawn_peers(
        &mut self,
        shared: &Shared,
        code_cache: Arc<CodeCache>,
        link_rx: mpsc::Receiver<AssignmentId>,
    ) {
        let stop = self.tasks.token();
        if let Some(Ok(listener)) = self.listener.take() {
            let server = listener.run(
                shared.paths.clone(),
                code_cache,
                shared.images.clone(),
                shared.arbiter.clone(),
                (self.node_files.directory().to_path_buf(), self.certificates.subscribe()),
                stop.clone(),
            );
            self.tasks.spawn("peers", server);
        }
        let links = Links {
            node: shared.name.clone(),
            paths: shared.paths.clone(),
            tls: self.tls.clone(),
            coordinators: shared.cluster.rosters.watch(),
        };
        self.tasks.spawn("links", links.run(link_rx, stop));
    }

    fn spawn_staging(
        &mut self,
        shared: &Shared,
        code_cache: Arc<CodeCache>,
        stage_rx: mpsc::Receiver<StageOrder>,
    ) {
        let context = Arc::new(staging::Context {
            name: shared.name.clone(),
            paths: shared.paths.clone(),
            program: shared.program.clone(),
            cluster: shared.cluster.clone(),
            driver: shared.driver.clone(),
            code_cache,
            accounts: shared.accounts.clone(),
            dropped_groups: shared.temporary_mounts.policy.dropped_groups.clone(),
            images: shared.images.clone(),
            volumes: shared.volumes.clone(),
            file_server: shared.file_server.clone(),
        });
        self.tasks.spawn("stages", staging::run(context, stage_rx, self.tasks.token()));
    }

    fn spawn_volume_watcher(&mut self, shared: &Shared) {
        let watcher = Watcher::new(volume_health::Context {
            name: shared.name.clone(),
            paths: shared.paths.clone(),
            program: shared.program.clone(),
            driver: shared.driver.clone(),
            volumes: shared.volumes.clone(),
            cluster: shared.cluster.clone(),
        });
        self.tasks.spawn("volumes", watcher.run(self.tasks.token()));
    }

    /// Evicts old cache entries, and preloads the pool's images.
    fn spawn_cache_tasks(
        &mut self,
        shared: &Shared,
        results_tx: watch::Sender<Vec<v1::PoolImageCheck>>,
    ) {
        let stop = self.tasks.token();
        let images = shared.images.clone();
        let eviction = cache::enforce_budget(
            shared.cache.clone(),
            move || images.protected_entries(),
            stop.clone(),
        );
        self.tasks.spawn("cache", eviction);
        let images = shared.images.clone();
        let cluster = shared.cluster.clone();
        self.tasks.spawn("images", PoolImages { images, cluster, results: results_tx }.run(stop));
    }
}

/// Forwards the newest lease deadlines to the driver, and fails when the driver has stopped.
async fn forward_deadlines(
    driver: Arc<driver::Handle>,
    mut lease_rx: watch::Receiver<Lease>,
    stop: CancellationToken,
) -> Result<(), Fatal> {
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            change_result = lease_rx.changed() => {
                if change_result.is_err() {
                    return Ok(());
                }
                let lease = *lease_rx.borrow_and_update();
                driver.lease(lease).await.map_err(|_| Fatal::Driver)?;
            }
            () = driver.stopped() => return Err(Fatal::Driver),
        }
    }
}

/// Runs a Tokio task, and sends its error to the [`RunningAgent`](super::RunningAgent).
async fn report_fatal(
    fatal_tx: mpsc::Sender<Fatal>,
    task: impl Future<Output = Result<(), Fatal>>,
) {
    if let Err(error) = task.await {
        // Without a receiver, the agent is already stopping.
        let _ = fatal_tx.send(error).await;
    }
}
