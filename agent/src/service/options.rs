//! The agent's settings, from its configuration file.

use super::option_values::{GroupName, Host, HostPort, ListenAddress, PackageIndex, VolumeProgram};
use super::power_off;
use crate::health::{self, JobProcessMatcher};
use crate::limits::{
    DROPPED_GROUPS_MAX, LABELS_MAX, MAINTENANCE_MS_MAX, MEMBERS_MAX, NODE_DEVICES_MAX,
    POWER_COMMAND_ARGUMENTS_MAX, REFUSED_ADDRESSES_MAX, ROOT_LOGINS_MAX, VOLUME_PROGRAMS_MAX,
};
use crate::peers::PeerListener;
use crate::session::TemporaryMounts;
use crate::session::health::HealthProblems;
use crate::{accounts, cloud, driver, inventory, setup, staging};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;
use yard_agent_base::account::AccountPolicy;
use yard_agent_base::cache;
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_base::dropped_groups::ROOT_EQUIVALENT_GROUPS;
use yard_agent_base::node_files::NodeIdentityFile;
use yard_agent_base::paths::Paths;
use yard_agent_data::packages;
use yard_agent_images as images;
use yard_agent_images::ImageManager;
use yard_agent_shim::launch::AssignmentDetails;
use yard_agent_shim::samples::FakeGpuLoad;
use yard_agent_volumes::proxy::Proxy;
use yard_common::Bytes;
use yard_common::condition::ConditionKind;
use yard_common::id::{BootId, Sequence};
use yard_common::spec::gpus::GpuIds;
use yard_common::spec::text::{AbsPath, NodeLabel};
use yard_runtime::config::{self, ConfigError, Section, Setting};
use yard_runtime::identity::Identity;

/// The default port for connections between agents.
const DEFAULT_PEER_PORT: u16 = 7_101;
/// The default maintenance window for a planned stop, in milliseconds.
const DEFAULT_MAINTENANCE_WINDOW_MS: u64 = 120_000;

/// The settings of an agent. The node's identity is not among them: `yard agent join` stores it in
/// the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The agent's data directory; absolute.
    pub data_dir: PathBuf,
    /// The `yard` executable, which also runs as the shim.
    pub yard_executable: PathBuf,
    /// The same program, from which the agent starts its sub-programs. A daemon names its own
    /// executable here, since an upgrade or a rollback replaces the installed file.
    pub subprogram_executable: PathBuf,
    /// The version of that executable.
    pub version: String,
    /// Coordinators to try in addition to the known ones, as `host:port`.
    pub coordinators: Vec<String>,
    /// The address at which other nodes reach this one; `None`: its host name.
    pub address: Option<String>,
    /// The address to listen on for other agents; `None` disables the listener.
    pub listen_address: Option<SocketAddr>,
    /// Labels, sorted by key.
    pub labels: Vec<(String, String)>,
    /// Memory withheld from jobs; `None`: a default based on the node's size.
    pub memory_reserve: Option<Bytes>,
    /// Resources to report instead of the detected ones.
    pub resource_overrides: inventory::ResourceOverrides,
    /// The number of fake GPUs to report, which may be zero; `None`: detect the real ones.
    pub fake_gpu_count: Option<u16>,
    /// The utilization that fake GPUs report while they run a job; `None`: it is not reported.
    pub fake_gpu_load: Option<FakeGpuLoad>,
    /// How `CUDA_VISIBLE_DEVICES` names the GPUs of jobs that make no choice.
    pub gpu_ids: GpuIds,
    /// `PATH` of jobs.
    pub job_search_path: String,
    /// The directory in which the shims of a gang find each other, if all nodes share this machine.
    pub gang_dir: Option<PathBuf>,
    /// A directory shared by all nodes, for files that the ranks of a job share.
    pub shared_dir: Option<PathBuf>,
    /// The name and path of each program that mounts volumes of the kind `custom`, sorted by name.
    pub volume_programs: Vec<(String, String)>,
    /// The name of the agent's cgroup; the string `none` disables cgroups. The default is
    /// `yard-NODE` if `data_dir` is the default directory, and otherwise `yard-NODE-HASH`, with a
    /// hash of `data_dir`.
    pub cgroup_name_override: Option<String>,
    /// Whether jobs whose owner has no Unix account run under the agent's own account, even if that
    /// is root. For machines that belong to one person, as with `yard dev`.
    pub runs_jobs_as_agent: bool,
    /// The setting `cpus_bound`: whether a CPU request is a limit. Whole CPUs are then exclusive to
    /// the job, and a fractional request becomes a CPU quota. Otherwise a CPU request is only a
    /// weight.
    pub enforces_cpu_limits: bool,
    /// Jobs may run under these Unix logins even though their uid is 0.
    pub root_logins: Vec<String>,
    /// Unix groups that are removed from the processes of jobs. `None` means, in a managed pool,
    /// the groups that are equivalent to root, and elsewhere no groups.
    pub dropped_groups: Option<Vec<String>>,
    /// When and how the node powers off if the coordinators are unreachable.
    pub power_off: power_off::Options,
    /// Whether, and with which uids, the accounts of jobs are created.
    pub accounts: accounts::AccountOptions,
    /// The setting `refused_addresses`: addresses that jobs may not reach, except for DNS queries.
    pub blocked_addresses: Vec<IpAddr>,
    /// The length of the maintenance window (in which the node is not marked `Lost`) to request at
    /// a planned stop, in milliseconds.
    pub maintenance_window_ms: u64,
    /// The cloud whose maintenance notices the agent handles, if any.
    pub cloud: Option<cloud::CloudSettings>,
    /// The settings of health checks.
    pub health: health::Options,
    /// The settings for running the pool's setup script.
    pub setup: setup::SetupOptions,
    /// Disk space for cached images, packages and inputs; `None`: a fraction of the disk.
    pub cache_size: Option<Bytes>,
    /// The package index from which jobs get Python packages.
    pub packages: packages::PackageSettings,
    /// The settings for pulling images.
    pub images: images::ImageSettings,
    /// The HTTP proxy through which volumes reach their buckets.
    pub volume_proxy: Proxy,
}

impl Options {
    /// The default data directory of an agent.
    pub const DEFAULT_DATA_DIR: &str = "/var/lib/yard/agent";

    /// The default settings, with this data directory and executable.
    #[must_use]
    pub fn new(data_dir: PathBuf, yard_executable: PathBuf) -> Options {
        Options {
            data_dir,
            subprogram_executable: yard_executable.clone(),
            yard_executable,
            version: env!("CARGO_PKG_VERSION").into(),
            coordinators: Vec::new(),
            address: None,
            listen_address: Some(SocketAddr::from(([0, 0, 0, 0], DEFAULT_PEER_PORT))),
            labels: Vec::new(),
            memory_reserve: None,
            resource_overrides: inventory::ResourceOverrides::default(),
            fake_gpu_count: None,
            fake_gpu_load: None,
            gpu_ids: GpuIds::Auto,
            job_search_path: driver::DriverOptions::DEFAULT_JOB_SEARCH_PATH.into(),
            gang_dir: None,
            shared_dir: None,
            volume_programs: Vec::new(),
            volume_proxy: Proxy::default(),
            cgroup_name_override: None,
            runs_jobs_as_agent: false,
            enforces_cpu_limits: true,
            root_logins: Vec::new(),
            dropped_groups: None,
            power_off: power_off::Options::default(),
            accounts: accounts::AccountOptions::default(),
            blocked_addresses: cloud::METADATA_ADDRESSES
                .iter()
                .filter_map(|text| text.parse().ok())
                .collect(),
            maintenance_window_ms: DEFAULT_MAINTENANCE_WINDOW_MS,
            cloud: None,
            health: health::Options::default(),
            setup: setup::SetupOptions::default(),
            cache_size: None,
            packages: packages::PackageSettings::default(),
            images: images::ImageSettings::default(),
        }
    }

    /// Reads a configuration file.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid. The error lists every problem.
    pub fn read(path: &Path, yard_executable: PathBuf) -> Result<Options, ConfigError> {
        config::read(path, |root| Some(Options::from_root_section(root, yard_executable)))
    }

    /// Parses the text of a configuration file. Messages refer to it as `file_name`. The result has
    /// an empty `yard_executable`, so it cannot be used to run an agent.
    ///
    /// # Errors
    /// If it has invalid values or unknown keys.
    pub fn parse(text: &str, file_name: &str) -> Result<Options, ConfigError> {
        config::parse(text, file_name, |root| {
            Some(Options::from_root_section(root, PathBuf::new()))
        })
    }

    /// Describes every setting that a configuration file can have.
    #[must_use]
    pub fn describe_settings() -> Vec<Setting> {
        config::list_settings(|root| Options::from_root_section(root, PathBuf::new()))
    }

    fn from_root_section(root: &mut Section<'_>, yard_executable: PathBuf) -> Options {
        root.describe_next_key(
            "Directory for the node's identity, and for job scratch space and logs",
        );
        let data_dir = root.path("directory", Path::new(Options::DEFAULT_DATA_DIR));
        let mut options = Options::new(data_dir, yard_executable);
        root.describe_next_key(
            "Additional coordinators to try; those learned from the cluster are remembered",
        );
        let coordinators = root.list::<HostPort>("coordinators", MEMBERS_MAX, "\"host:port\"");
        options.coordinators = coordinators.into_iter().map(|HostPort(address)| address).collect();
        root.describe_next_key(
            "Address at which other nodes of a gang reach this one; default: the host name",
        );
        let address = root.optional::<Host>("address", "a host name or address, without port");
        options.address = address.map(|Host(host)| host);
        root.describe_next_key("Address to listen on for the agents of other nodes");
        let default_listen = ListenAddress(options.listen_address);
        let ListenAddress(listen_address) =
            root.value_or("listen", default_listen, "an address such as \"0.0.0.0:7101\"");
        options.listen_address = listen_address;
        root.describe_next_key("Labels of the node, for place.labels of jobs");
        let labels = root.list::<NodeLabel>("labels", LABELS_MAX, "\"key=value\"");
        options.labels = labels.into_iter().map(|label| (label.key, label.value)).collect();
        options.labels.sort();
        root.describe_next_key(
            "Memory withheld from jobs; default: a sixteenth, from 256 MiB to 8 GiB",
        );
        options.memory_reserve = root.optional("memory_reserve", "an amount such as \"8GiB\"");
        options.fake_gpu_count = read_fake_gpu_count(root);
        options.fake_gpu_load =
            read_fake_gpu_load(root).filter(|_| options.fake_gpu_count.is_some());
        root.describe_next_key("PATH of jobs");
        options.job_search_path =
            root.value_or("job_path", options.job_search_path, "\"/usr/bin:/bin\"");
        root.describe_next_key(
            "Rendezvous directory for gangs whose nodes share this machine, for testing",
        );
        options.gang_dir = root.optional("gang_dir", "a path");
        root.describe_next_key(
            "A directory shared by all nodes, in which every user can create directories",
        );
        options.shared_dir = root.optional("shared_dir", "a path");
        options.volume_programs = read_volume_programs(root);
        root.describe_next_key("The cgroup that the agent creates; default: named after the node");
        options.cgroup_name_override = root.optional("cgroup", "a cgroup name, or \"none\"");
        options.read_job_restrictions(root);
        options.gpu_ids = read_gpu_ids(root);
        root.describe_next_key("How long the agent may be down after a planned stop");
        let window_range_ms = 1_000..=MAINTENANCE_MS_MAX;
        options.maintenance_window_ms =
            root.duration_ms("maintenance_ms", DEFAULT_MAINTENANCE_WINDOW_MS, window_range_ms);
        root.describe_next_key(
            "Disk space for cached images, packages and inputs; default: a quarter",
        );
        options.cache_size = root.optional("cache_size", "an amount such as \"200GiB\"");
        options.resource_overrides = read_resource_overrides(root, options.enforces_cpu_limits);
        options.dropped_groups = read_dropped_groups(root);
        options.accounts = accounts::AccountOptions::read(root);
        options.power_off = power_off::Options::read(root);
        options.cloud = cloud::CloudSettings::read(root);
        options.setup = read_setup(root);
        options.health = root.section("health", super::health::read);
        options.packages = root.section("packages", read_packages);
        options.images = root.section("images", images::ImageSettings::read);
        options.volume_proxy = root.section("volumes", Proxy::read);
        options
    }

    /// Reads the settings that restrict the accounts, CPUs and addresses that jobs may use.
    fn read_job_restrictions(&mut self, root: &mut Section<'_>) {
        root.describe_next_key(
            "Whether jobs whose owner has no login run under the agent's account",
        );
        self.runs_jobs_as_agent = root.flag("jobs_as_agent", false);
        root.describe_next_key(
            "Whether jobs get exclusive use of the whole CPUs that they request",
        );
        self.enforces_cpu_limits = root.flag("cpus_bound", true);
        root.describe_next_key("Accounts with root privileges that may run jobs on this node");
        self.root_logins = root.list("root_logins", ROOT_LOGINS_MAX, "\"root\"");
        root.describe_next_key(
            "Addresses that jobs may not reach, such as cloud metadata services",
        );
        self.blocked_addresses = root.list_or(
            "refused_addresses",
            std::mem::take(&mut self.blocked_addresses),
            REFUSED_ADDRESSES_MAX,
            "\"169.254.169.254\"",
        );
    }

    /// Binds the listener for other agents. A failure is not fatal: it only excludes the node from
    /// gangs that need the port. Returns `None` if `gang_dir` is set, since no port is needed then.
    pub(super) async fn listen_for_peers(
        &self,
        identity: &Identity,
    ) -> Option<Result<PeerListener, String>> {
        if self.gang_dir.is_some() {
            return None;
        }
        let Some(address) = self.listen_address else {
            return Some(Err("listen is \"none\"".into()));
        };
        Some(PeerListener::bind(address, identity).await.map_err(|error| {
            tracing::warn!(at = %address, %error, "cannot listen for the agents of other nodes");
            format!("{address}: {error}")
        }))
    }

    pub(super) fn inventory_options(
        &self,
        node_identity: &NodeIdentityFile,
        boot_id_override: Option<BootId>,
        peer_port: Result<u16, String>,
    ) -> inventory::Options {
        inventory::Options {
            peer_port,
            data_dir: self.data_dir.clone(),
            address: self.address.clone(),
            yard_executable: Some(self.subprogram_executable.clone()),
            labels: self.labels.clone(),
            fake_gpu_count: self.fake_gpu_count,
            node_name: node_identity.name.clone(),
            version: self.version.clone(),
            memory_reserve: self.memory_reserve,
            resource_overrides: self.resource_overrides,
            boot_id_override,
            job_search_path: self.job_search_path.clone(),
            shared_dir: self.shared_dir.clone(),
            volume_programs: self.volume_programs.clone(),
            creates_accounts: self.accounts.should_create_accounts,
            downloads_programs: self.setup.is_allowed,
        }
    }

    pub(super) fn driver_options(
        &self,
        node_identity: &NodeIdentityFile,
        cgroups: &CgroupSupport,
        health_checks: Option<driver::HealthCheckOptions>,
        stage_queue: mpsc::Sender<driver::StageRequest>,
    ) -> driver::DriverOptions {
        // The job's account is created by a stage. So if this node creates accounts, every
        // assignment has stages.
        let has_stages: fn(&AssignmentDetails) -> bool =
            if self.accounts.should_create_accounts { |_| true } else { staging::needs_staging };
        driver::DriverOptions {
            data_directory: self.data_dir.clone(),
            node_name: node_identity.name.clone(),
            yard_executable: self.yard_executable.clone(),
            job_search_path: self.job_search_path.clone(),
            volume_programs: self.volume_programs.clone(),
            gang_dir: self.gang_dir.clone(),
            cgroups: cgroups.clone(),
            runs_jobs_as_agent: self.runs_jobs_as_agent,
            enforces_cpu_limits: self.enforces_cpu_limits,
            root_logins: self.root_logins.clone(),
            dropped_groups: self.effective_dropped_groups(node_identity),
            is_managed: node_identity.is_managed,
            gpu_device_files: GpuDeviceFiles::default(),
            initial_fence_and_sequence: (node_identity.initial_fence(), Sequence(0)),
            health_checks,
            staging: Some(driver::StagingOptions { has_stages, queue: stage_queue }),
            packages: packages::PackageSettings {
                inherited: packages::InheritedVariables::read(|name| std::env::var(name).ok()),
                ..self.packages.clone()
            },
            cache_bytes: self.cache_size.map(|Bytes(bytes)| bytes),
        }
    }

    /// Creates the manager of the node's cache.
    pub(super) fn create_cache_manager(&self) -> cache::CacheManager {
        let cache_bytes = self.cache_size.map(|Bytes(bytes)| bytes);
        cache::CacheManager::new(&Paths::new(&self.data_dir), cache_bytes)
    }

    pub(super) fn create_image_manager(&self, cgroups: &CgroupSupport) -> Arc<ImageManager> {
        let paths = Paths::new(&self.data_dir);
        ImageManager::new(
            &paths,
            self.subprogram_executable.clone(),
            self.images.clone(),
            cgroups.clone(),
        )
    }

    /// The groups that are removed from the processes of jobs on this node.
    fn effective_dropped_groups(&self, node_identity: &NodeIdentityFile) -> Vec<String> {
        match &self.dropped_groups {
            Some(groups) => groups.clone(),
            None if node_identity.is_managed => ROOT_EQUIVALENT_GROUPS.map(String::from).into(),
            None => Vec::new(),
        }
    }

    /// Creates the manager of the temporary mounts through which users access volumes. The mounts
    /// use the same accounts as the users' jobs.
    pub(super) fn create_temporary_mounts(
        &self,
        node_identity: &NodeIdentityFile,
        cgroups: &CgroupSupport,
    ) -> TemporaryMounts {
        let policy = AccountPolicy {
            node: node_identity.name.clone(),
            allows_agent_account: self.runs_jobs_as_agent,
            root_logins: self.root_logins.clone(),
            dropped_groups: self.effective_dropped_groups(node_identity),
        };
        TemporaryMounts::new(policy, cgroups.clone(), self.volume_programs.clone())
    }

    /// Detects the cgroup hierarchies, and applies the settings for CPU limits and blocked
    /// addresses.
    pub(super) fn configure_cgroups(&self, node_identity: &NodeIdentityFile) -> CgroupSupport {
        let mut cgroups = self.detect_all_cgroups(Some(&node_identity.name));
        if !self.enforces_cpu_limits {
            cgroups.disable_cpusets();
        }
        cgroups.block_addresses(&self.blocked_addresses);
        cgroups
    }

    /// Keeps jobs off a cloud VM whose credentials they could fetch from its metadata service.
    pub(super) fn startup_health_problems(&self, cgroups: &CgroupSupport) -> HealthProblems {
        let has_metadata_service =
            self.cloud.as_ref().is_some_and(|cloud| !cloud.endpoint.ip().is_loopback());
        let reason = "cannot block jobs from the cloud's metadata service: run the agent as root \
                      with cgroup v2; or add a firewall rule, and set refused_addresses = []";
        let is_exposed = has_metadata_service && !cgroups.enforces_blocklist;
        is_exposed.then(|| (ConditionKind::NotMounted, reason.into())).into_iter().collect()
    }

    /// Detects the cgroup hierarchies available to the agent of this node, including cpusets even
    /// if CPU limits are not enforced. Detects none if cgroups are disabled, or if the cgroup's
    /// name depends on `node_name` and that is `None`.
    #[must_use]
    pub fn detect_all_cgroups(&self, node_name: Option<&str>) -> CgroupSupport {
        self.cgroup_name(node_name)
            .map_or_else(CgroupSupport::none, |name| CgroupSupport::detect(&name))
    }

    /// The name of the agent's cgroup. `None` if cgroups are disabled, or if the name depends on
    /// the node's name and the machine has not joined yet.
    fn cgroup_name(&self, node_name: Option<&str>) -> Option<String> {
        match self.cgroup_name_override.as_deref() {
            Some("none") => None,
            Some(name) => Some(name.to_string()),
            None if self.data_dir == Path::new(Options::DEFAULT_DATA_DIR) => {
                node_name.map(|node_name| format!("yard-{node_name}"))
            }
            // A machine may run agents of several clusters, whose nodes can have the same name. In
            // a shared cgroup, each agent would kill the others' jobs.
            None => node_name.map(|node_name| {
                let directory_hash = crc32fast::hash(self.data_dir.as_os_str().as_bytes());
                format!("yard-{node_name}-{directory_hash:08x}")
            }),
        }
    }

    /// Creates the matcher that recognizes the processes of this agent's jobs.
    pub(super) fn job_process_matcher(
        &self,
        node_identity: &NodeIdentityFile,
    ) -> JobProcessMatcher {
        let cgroup_name = self.cgroup_name(Some(&node_identity.name));
        JobProcessMatcher::new(cgroup_name, self.yard_executable.clone())
    }
}

/// Reads `volume_programs`. Returns the name and path of each, sorted by name.
fn read_volume_programs(root: &mut Section<'_>) -> Vec<(String, String)> {
    root.describe_next_key("Programs that mount volumes of the kind custom, as root");
    let expected_form = "\"name=/path/of/program\"";
    let entries = root.list::<VolumeProgram>("volume_programs", VOLUME_PROGRAMS_MAX, expected_form);
    let mut programs: Vec<(String, String)> =
        entries.into_iter().map(|entry| (entry.name, entry.path)).collect();
    programs.sort();
    let names: Vec<&String> = programs.iter().map(|(name, _)| name).collect();
    if let Some([duplicate_name, _]) = names.windows(2).find(|pair| pair[0] == pair[1]) {
        root.report_invalid(
            "volume_programs",
            duplicate_name,
            "two programs have this name",
            "rename one",
        );
    }
    programs
}

fn read_fake_gpu_load(root: &mut Section<'_>) -> Option<FakeGpuLoad> {
    root.describe_next_key("Utilization of a job's fake GPUs in percent, for testing");
    root.optional("gpus_fake_load", "a percentage such as \"90\"")
}

fn read_gpu_ids(root: &mut Section<'_>) -> GpuIds {
    root.describe_next_key(
        "GPU ids in CUDA_VISIBLE_DEVICES: index, uuid, or auto for the cluster's default",
    );
    let expected = "\"auto\", \"index\" or \"uuid\"";
    let text: String = root.value_or("gpu_ids", GpuIds::Auto.as_str().to_string(), expected);
    let ids = GpuIds::ALL.iter().copied().find(|ids| ids.as_str() == text);
    if ids.is_none() {
        root.report_invalid(
            "gpu_ids",
            &text,
            "unknown kind of GPU id",
            &format!("write {expected}"),
        );
    }
    ids.unwrap_or(GpuIds::Auto)
}

/// Reads `gpus_fake` and `gpus`, and returns the number of fake GPUs. Returns `None` if the node
/// should detect its GPUs, and `Some(0)` if it should report none.
fn read_fake_gpu_count(root: &mut Section<'_>) -> Option<u16> {
    root.describe_next_key("Number of fake GPUs, for testing");
    let fake_count = root.number("gpus_fake", 0, 0..=NODE_DEVICES_MAX as u64);
    root.describe_next_key("Whether to detect GPUs");
    if !root.flag("gpus", true) {
        return Some(0);
    }
    u16::try_from(fake_count).ok().filter(|count| *count > 0)
}

/// Reads `offered_cpus` and `offered_memory`, the settings of a node that shares its machine.
fn read_resource_overrides(
    root: &mut Section<'_>,
    enforces_cpu_limits: bool,
) -> inventory::ResourceOverrides {
    root.describe_next_key(
        "CPUs to offer instead of the detected ones; requires cpus_bound = false",
    );
    let cpus = root.optional::<yard_common::Cpus>("offered_cpus", "a number such as \"4\"");
    if let Some(cpus) = cpus.filter(|_| enforces_cpu_limits) {
        let message = "jobs cannot be pinned to CPUs that may not exist";
        root.report_invalid("offered_cpus", &cpus.to_string(), message, "add cpus_bound = false");
    }
    root.describe_next_key("Memory to offer to jobs instead of the detected amount");
    let memory = root.optional("offered_memory", "an amount such as \"8GiB\"");
    inventory::ResourceOverrides { cpus, memory }
}

/// Reads `dropped_groups`. Returns `None` if the file does not have the setting.
fn read_dropped_groups(root: &mut Section<'_>) -> Option<Vec<String>> {
    root.describe_next_key(
        "Groups that jobs do not get; default: those equivalent to root, in managed pools",
    );
    let groups =
        root.optional_list::<GroupName>("dropped_groups", DROPPED_GROUPS_MAX, "\"docker\"");
    Some(groups?.into_iter().map(|GroupName(name)| name).collect())
}

/// Reads `reboot_command` and the section `[setup]`.
fn read_setup(root: &mut Section<'_>) -> setup::SetupOptions {
    let defaults = setup::SetupOptions::default();
    root.describe_next_key(
        "Command that reboots the node when the pool's setup requests it; default: none",
    );
    let reboot_command = root.list("reboot_command", POWER_COMMAND_ARGUMENTS_MAX, "\"argument\"");
    root.section("setup", |section| {
        section.describe_next_key(
            "Whether the pool's setup may run on this node, under the agent's account",
        );
        let is_allowed = section.flag("allowed", defaults.is_allowed);
        section.describe_next_key("PATH of the pool's setup");
        let search_path =
            section.value_or("path", defaults.search_path, "\"/usr/sbin:/usr/bin:/sbin:/bin\"");
        setup::SetupOptions { is_allowed, search_path, reboot_command }
    })
}

/// Reads the section `[packages]`.
fn read_packages(section: &mut Section<'_>) -> packages::PackageSettings {
    section.describe_next_key(
        "Python package index, or a directory of wheels; default: pip's configuration",
    );
    let expected_form = "a URL such as \"https://pypi.example.org/simple\", or an absolute path";
    let index = section
        .optional::<PackageIndex>("index", expected_form)
        .map(|PackageIndex(location)| location);
    section.describe_next_key("CA certificates for the index; default: the system's");
    let ca_file = section.optional::<AbsPath>("ca", "an absolute path");
    let ca_file = ca_file.map(|path| path.to_string());
    packages::PackageSettings { index, ca_file, ..packages::PackageSettings::default() }
}

#[cfg(test)]
mod tests {
    use super::super::option_values::VOLUME_PROGRAM_PATH_BYTES_MAX;
    use super::*;
    use yard_health::{XidAction, XidOverrides};

    #[test]
    fn volume_programs_need_unique_names_and_valid_paths() {
        let parse_programs = |text: &str| read_config(text).map(|options| options.volume_programs);
        let programs = parse_programs("volume_programs = [\"b=/b\", \"a=/a\"]").unwrap();
        assert_eq!(programs, [("a".into(), "/a".into()), ("b".into(), "/b".into())]);
        let long_path_setting =
            format!("volume_programs = [\"a=/{}\"]", "x".repeat(VOLUME_PROGRAM_PATH_BYTES_MAX));
        for invalid_setting in [
            "volume_programs = [\"a=/a\", \"a=/b\"]",
            &long_path_setting,
            "volume_programs = [\"a=b\"]",
        ] {
            assert!(parse_programs(invalid_setting).is_err(), "{invalid_setting}");
        }
    }

    fn read_config(text: &str) -> Result<Options, ConfigError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.toml");
        std::fs::write(&path, text).unwrap();
        Options::read(&path, "/usr/bin/yard".into())
    }

    #[test]
    fn agents_on_one_machine_get_distinct_cgroups() {
        let cgroup_name_for = |text: &str| read_config(text).unwrap().cgroup_name(Some("n1"));
        assert_eq!(cgroup_name_for("").as_deref(), Some("yard-n1"));
        let names =
            ["", "directory = \"/srv/a\"\n", "directory = \"/srv/b\"\n"].map(cgroup_name_for);
        let distinct_names: std::collections::BTreeSet<_> = names.iter().collect();
        assert_eq!(distinct_names.len(), names.len(), "{names:?}");
        assert_eq!(cgroup_name_for("cgroup = \"own\"\n").as_deref(), Some("own"));
        assert_eq!(cgroup_name_for("cgroup = \"none\"\n"), None);
        assert_eq!(read_config("").unwrap().cgroup_name(None), None, "the machine has not joined");
    }

    #[test]
    fn settings_are_parsed_and_an_empty_file_yields_the_defaults() {
        let defaults = read_config("").unwrap();
        let directory = PathBuf::from(Options::DEFAULT_DATA_DIR);
        assert_eq!(defaults, Options::new(directory, "/usr/bin/yard".into()));
        let text = "directory = \"/d\"\ncoordinators = [\"a:1\", \"b:2\"]\naddress = \"n\"\n\
                    labels = [\"rack=7\", \"disk = fast\"]\ngpus_fake = 2\ncgroup = \"none\"\n\
                    [health]\nevery_ms = 500\ncommand = [\"/c\", \"-x\"]\n\
                    xids = [\"13=restart\"]\n";
        let options = read_config(text).unwrap();
        assert_eq!(options.coordinators, ["a:1", "b:2"]);
        let labels =
            [("disk", "fast"), ("rack", "7")].map(|(key, value)| (key.into(), value.into()));
        assert_eq!((options.labels, options.fake_gpu_count), (labels.into(), Some(2)));
        assert_eq!(options.health.probe_interval.as_millis(), 500);
        assert_eq!(options.health.custom_check_argv, ["/c", "-x"]);
        let rules = XidOverrides::new([(13, XidAction::Restart)]).unwrap();
        assert_eq!(options.health.xid_overrides, rules);
        assert_eq!(read_config("gpus = false\n").unwrap().fake_gpu_count, Some(0));
    }

    #[test]
    fn malformed_values_are_rejected_with_their_line() {
        for (valid_line, invalid_line) in [
            ("address = \"gpu-7.example.org\"", "address = \"10.0.0.17:7100\""),
            ("address = \"10.0.0.17\"", "address = \"http://gpu-7\""),
            ("address = \"fd00::17\"", "address = \"GPU 7\""),
            ("address = \"GPU-7\"", "address = \"\""),
            ("address = \"127.0.0.1\"", "address = \"0.0.0.0\""),
            ("labels = [\"rack=7\"]", "labels = [\"Rack=7\"]"),
            ("labels = [\"site=Köln\"]", "labels = [\"größe=M\"]"),
            ("labels = [\"disk=nvme\", \"zone=eu\"]", "labels = [\"disk=nvme, zone=eu\"]"),
            ("coordinators = [\"head:7100\", \"[fd00::1]:7100\"]", "coordinators = [\"head\"]"),
            ("coordinators = [\"10.0.0.1:1\"]", "coordinators = [\"https://head:7100\"]"),
            ("listen = \"10.0.0.17:7101\"", "listen = \"10.0.0.17\""),
            ("listen = \"none\"", "listen = \"no\""),
            ("packages.index = \"/srv/wheels\"", "packages.index = \"pypi.example.org\""),
            ("dropped_groups = [\"lxd\", \"999\"]", "dropped_groups = [\"lxd, docker\"]"),
            ("power_off_after_ms = 3_600_000", "power_off_after_ms = 60"),
            ("cloud = \"ec2\"", "cloud = \"aws\""),
            ("cloud_endpoint = \"[::1]:80\"", "cloud_endpoint = \"http://[::1]\""),
            ("packages.ca = \"/etc/ca.pem\"", "packages.ca = \"ca.pem\""),
        ] {
            assert!(read_config(valid_line).is_ok(), "{valid_line}");
            let error = read_config(invalid_line).unwrap_err();
            assert_eq!(error.problems().len(), 1, "{invalid_line}: {error}");
            assert_eq!(error.problems()[0].at.line, 1, "{invalid_line}");
        }
    }

    #[test]
    fn every_setting_has_a_description() {
        let undocumented: Vec<_> = Options::describe_settings()
            .into_iter()
            .filter(|setting| setting.description.is_empty())
            .collect();
        assert_eq!(undocumented, [], "describe them with Section::describe_next_key");
    }

    #[test]
    fn every_problem_of_a_file_is_reported() {
        let text = "labels = [\"rack\"]\ngpus_fake = 999\nmaintenance_ms = 5\nadress = \"n\"\n\
                    [health]\nevery_ms = 1\nxids = [\"13=kill\"]\n";
        let error = read_config(text).unwrap_err();
        let fields: Vec<_> = error.problems().iter().map(|problem| &*problem.field).collect();
        assert_eq!(
            fields,
            ["labels", "gpus_fake", "maintenance_ms", "adress", "health.every_ms", "health.xids"]
        );
    }
}
