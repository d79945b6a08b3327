//! MPI jobs on this node: which process starts their ranks, and the ranks' environment.
//!
//! The shim starts MPI ranks like any others, and serves the protocol by which they find each
//! other. `mpirun` is used only for Open MPI, and only if some node cannot run a PMIx server: it
//! lacks a usable PMIx library, or the job runs in an image.
//!
//! Before any rank starts, the nodes of a gang exchange *offers* (`GangOffer`). An offer names the
//! MPI that the node has detected, and says whether the node can run a PMIx server.

use super::bridges::NetworkDevices;
use super::cpus;
use super::environment::Variables;
use super::mpi_kind::{self, DetectedMpi, PathLookupContext};
use super::sandbox::Sandbox;
use super::task::{Process, TaskContext, new_yard_process};
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_sys::{CpuBinding, EXTRA_FD, FsIdentityGuard, PmixNamespace};
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_core::launch::{MpiKind, MpiOptions, StartMode};

/// The sysfs directories of high-speed network devices. Without such devices, Open MPI wastes a
/// quarter of a second probing for them, or longer with some libraries.
const FABRIC_SYSFS_DIRECTORIES: [&str; 2] = ["/sys/class/infiniband", "/sys/class/cxi"];

/// The protocol by which MPI ranks that the shim starts find each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MpiBootstrapProtocol {
    /// PMI, for MPICH and its derivatives: see [`crate::pmi`].
    Pmi,
    /// PMIx, for Open MPI: see [`crate::pmix`].
    Pmix,
}

/// The PMIx setup for Open MPI ranks. It exists only if all nodes of the gang can run a PMIx
/// server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PmixSetup {
    /// The path of the PMIx library, as the job sees it.
    library: PathBuf,
    /// The PMIx namespace, which the ranks of all nodes share.
    namespace: String,
}

impl Sandbox {
    /// The job's MPI options; `None` if it is not an MPI job.
    fn mpi_options(&self) -> Option<&MpiOptions> {
        match &self.launch.start_mode {
            StartMode::Program(launcher) => launcher.mpi.as_ref(),
            StartMode::Ranks | StartMode::FirstRank => None,
        }
    }

    /// Detects the MPI that a task's ranks use; `None` if it is not an MPI job.
    pub(super) fn detect_mpi(
        &self,
        context: &TaskContext,
    ) -> Result<Option<DetectedMpi>, PrepareError> {
        let Some(mpi) = self.mpi_options() else { return Ok(None) };
        let variables = self.environment(context, None);
        let arguments = self.program_arguments(self.rank_program(), &variables);
        let value_of = |name: &str| variables.get(name).map_or("", String::as_str);
        let workdir = Path::new(OsStr::from_bytes(self.workdir.to_bytes()));
        // All nodes use the kind of MPI (Open MPI or MPICH) that the first node has detected.
        let required_kind = self.gang_offers.first().and_then(|offer| offer.mpi_kind).or(mpi.kind);
        // Search as the job's user, who may have more access to a network share than root.
        let fs_identity = FsIdentityGuard::switch_to(self.owner_ids());
        let to_shim_path = &|path: &Path| self.to_shim_path(path);
        let search_path = value_of("PATH");
        let library_path = value_of("LD_LIBRARY_PATH");
        let detected = mpi_kind::detect(
            required_kind,
            &arguments,
            PathLookupContext { search_path, library_path, workdir, to_shim_path },
        )?;
        drop(fs_identity);
        // A single rank works with any MPI, so even an uncertain detection is treated as certain.
        let is_single_rank = self.shim_input.assignment.world_size() == 1;
        // The PMIx server cannot load an image's library, so the image's `mpirun` starts the ranks.
        let pmix_compatible_open_mpi =
            detected.pmix_compatible_open_mpi.filter(|_| self.container.is_none());
        Ok(Some(DetectedMpi {
            is_certain: detected.is_certain || is_single_rank,
            pmix_compatible_open_mpi,
            ..detected
        }))
    }

    /// The MPI to announce to the other nodes in this node's `GangOffer`. Errors are ignored here,
    /// and reported when the ranks start.
    pub(super) fn detect_mpi_for_offer(&self) -> Option<DetectedMpi> {
        self.mpi_options()?;
        let (task, attempt) = self.first_task().ok()?;
        self.create_pre_start_context(task, attempt)
            .and_then(|context| self.detect_mpi(&context))
            .ok()?
    }

    /// Decides whether the shims or `mpirun` start Open MPI ranks, once for all tasks of the
    /// assignment. Each node has the `GangOffer` of every node, so all reach the same decision.
    pub(crate) fn choose_mpi_launcher(&mut self) {
        if self.mpi_options().is_none() {
            return;
        }
        let offers = if self.gang_offers.is_empty() {
            vec![self.build_offer()]
        } else {
            self.gang_offers.clone()
        };
        // An offer has a nonce only if its node can run a PMIx server, so this is `None` unless all
        // nodes can.
        let nonces = offers.iter().map(|offer| offer.pmix_nonce).collect::<Option<Vec<u64>>>();
        // If this node can run a PMIx server, `build_offer` has stored its Open MPI installation.
        let nonces_and_open_mpi = nonces.zip(self.pmix_compatible_open_mpi.take());
        self.pmix_setup = nonces_and_open_mpi.map(|(nonces, open_mpi)| {
            let first_node_nonce = nonces[0];
            PmixSetup {
                library: open_mpi.pmix_library,
                namespace: format!("yard-{first_node_nonce:016x}"),
            }
        });
    }

    /// The protocol that the shim serves; `None` if `mpirun` starts the ranks, or they use no MPI.
    pub(super) fn bootstrap_protocol(
        &self,
        mpi: Option<&DetectedMpi>,
    ) -> Option<MpiBootstrapProtocol> {
        match mpi?.kind {
            MpiKind::Mpich => Some(MpiBootstrapProtocol::Pmi),
            MpiKind::Openmpi => self.pmix_setup.as_ref().map(|_| MpiBootstrapProtocol::Pmix),
        }
    }

    /// The PMIx server process, and the description of its PMIx namespace. `socket` becomes the
    /// server's standard input.
    pub(crate) fn pmix_server_process(
        &self,
        (task, attempt): (TaskIndex, AttemptNumber),
        socket: File,
    ) -> Result<(Process, PmixNamespace), PrepareError> {
        let Some(PmixSetup { library, namespace: namespace_name }) = &self.pmix_setup else {
            return Err(self.shim_input.assignment.inconsistency_error());
        };
        let context = self.create_pre_start_context(task, attempt)?;
        let assignment = &self.shim_input.assignment;
        let nodes = assignment.nodes.iter().map(|node| (node.name.clone(), node.rank_count));
        let namespace = PmixNamespace {
            name: namespace_name.clone(),
            nodes: nodes.collect(),
            node_index: assignment.node_rank,
            // `pmix_server_process_for` sets the directory.
            directory: String::new(),
        };
        self.pmix_server_process_for(&context, library, namespace, socket)
    }

    /// Like `pmix_server_process`, for a given PMIx library and namespace. Returns the namespace
    /// with its `directory` set.
    pub(super) fn pmix_server_process_for(
        &self,
        context: &TaskContext,
        library: &Path,
        mut namespace: PmixNamespace,
        socket: File,
    ) -> Result<(Process, PmixNamespace), PrepareError> {
        let job_env = self.environment(context, None);
        let job_variable = |name: &str| Some((name.to_string(), job_env.get(name)?.clone()));
        let mut variables: Variables =
            ["LD_LIBRARY_PATH", "TMPDIR"].into_iter().filter_map(job_variable).collect();
        for (name, value) in [
            // Send job data to the ranks in the first reply, not through shared files.
            ("PMIX_MCA_gds", "hash"),
            // The server discovers the topology for all ranks. Skip displays and GPUs: probing
            // would connect to the displays and wake the GPUs.
            ("HWLOC_COMPONENTS", "-gl,-opencl,-cuda,-nvml,-rsmi,-levelzero"),
        ] {
            variables.insert(name.into(), value.into());
        }
        let request = Subprogram::PmixServer { library: library.into() };
        let server =
            new_yard_process(&request, &variables, context.log_files.stream_paths("prepare"))?;
        let tmp_directory = job_env.get("TMPDIR").map_or("/tmp", String::as_str);
        // Include the node's index, since several nodes may share `tmp_directory`.
        namespace.directory =
            format!("{tmp_directory}/{}-{}", namespace.name, namespace.node_index);
        // Start in `/`: in the job's working directory, the server would keep a volume busy.
        let workdir = Some(c"/".into());
        Ok((Process { stdin: Some(socket), workdir, ..server }, namespace))
    }

    /// If a multi-node job may use MPI, sets variables that stop MPI from using the network bridges
    /// of containers and VMs on this node.
    pub(super) fn exclude_bridge_interfaces(&self, env: &mut Variables) {
        let assignment = &self.shim_input.assignment;
        // A `FirstRank` job has no MPI options, but its own command may run `mpirun`.
        let may_use_mpi_across_nodes =
            self.launch.start_mode != StartMode::Ranks && assignment.nodes.len() > 1;
        let Some(node) = assignment.this_node().filter(|_| may_use_mpi_across_nodes) else {
            return;
        };
        let script = self.launch.program.script.iter().map(|script| script.text.to_string());
        let command: String = self.rank_command_line(env).into_iter().chain(script).collect();
        let gang_devices = self.launch.gang_devices.as_deref().unwrap_or_default();
        NetworkDevices::detect(&node.address).exclude_bridges(&command, gang_devices, env);
    }

    /// The CPUs that a rank is bound to; `None` if it may use all.
    pub(super) fn rank_cpu_binding(&self, local_rank: u32) -> Option<CpuBinding> {
        let rank_count = self.shim_input.assignment.this_node().map_or(1, |node| node.rank_count);
        cpus::rank_cpu_binding(self.mpi_options()?, local_rank, rank_count)
    }

    /// Sets the variables that a rank's MPI library reads for the protocol.
    pub(super) fn set_protocol_variables(
        &self,
        protocol: MpiBootstrapProtocol,
        local_rank: u32,
        env: &mut Variables,
    ) {
        let assignment = &self.shim_input.assignment;
        let mpi_rank = MpiRank {
            rank: assignment.first_rank().saturating_add(local_rank),
            local_rank,
            world_size: assignment.world_size(),
            local_rank_count: assignment.this_node().map_or(0, |node| node.rank_count),
        };
        mpi_rank.set_variables(protocol, env);
    }
}

/// The position of a rank in its MPI program.
#[derive(Clone, Copy, Debug)]
pub(super) struct MpiRank {
    pub(super) rank: u32,
    pub(super) local_rank: u32,
    pub(super) world_size: u32,
    pub(super) local_rank_count: u32,
}

impl MpiRank {
    /// Sets the variables that the rank's MPI library reads for the protocol.
    pub(super) fn set_variables(self, protocol: MpiBootstrapProtocol, env: &mut Variables) {
        // Remove another launcher's variables, or the library would try to contact that launcher.
        let foreign_prefixes = ["PMI_", "PMIX_", "I_MPI_PMI", "HYDRA_", "HYDI_"];
        let is_pmix_setting = |name: &str| name.starts_with("PMIX_MCA_");
        env.retain(|name, _| {
            is_pmix_setting(name) || !foreign_prefixes.iter().any(|prefix| name.starts_with(prefix))
        });
        let MpiRank { rank, local_rank, world_size, local_rank_count } = self;
        let [rank, local_rank, world_size, local_rank_count] =
            [rank, local_rank, world_size, local_rank_count].map(i64::from);
        let variables = match protocol {
            MpiBootstrapProtocol::Pmi => [
                ("PMI_FD", i64::from(EXTRA_FD)),
                ("PMI_RANK", rank),
                ("PMI_SIZE", world_size),
                ("PMI_SPAWNED", 0),
                ("MPI_LOCALRANKID", local_rank),
                ("MPI_LOCALNRANKS", local_rank_count),
            ]
            .to_vec(),
            MpiBootstrapProtocol::Pmix => vec![
                ("OMPI_COMM_WORLD_RANK", rank),
                ("OMPI_COMM_WORLD_SIZE", world_size),
                ("OMPI_COMM_WORLD_LOCAL_RANK", local_rank),
                ("OMPI_COMM_WORLD_LOCAL_SIZE", local_rank_count),
                ("OMPI_COMM_WORLD_NODE_RANK", local_rank),
                ("OMPI_UNIVERSE_SIZE", world_size),
                // Open MPI 4 uses PMIx only under a launcher that it recognizes, so pose as IBM's
                // JSM. Open MPI detects JSM by this variable alone, and no other software checks
                // it.
                ("JSM_JSRUN_PORT", 0),
            ],
        };
        for (name, value) in variables {
            env.insert(name.into(), value.to_string());
        }
    }
}

/// Stops Open MPI from probing for high-speed networks if this node has none.
pub(super) fn skip_fabric_probing(env: &mut Variables) {
    let has_devices = |directory: &&str| {
        std::fs::read_dir(directory).is_ok_and(|mut devices| devices.next().is_some())
    };
    if !FABRIC_SYSFS_DIRECTORIES.iter().any(has_devices) {
        env.entry("OMPI_MCA_mtl".into()).or_insert_with(|| "^ofi,psm,psm2".into());
    }
}
