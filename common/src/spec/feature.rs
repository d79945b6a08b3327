//! What this version can run. A field whose feature is not there is read, checked, and refused:
//! never ignored.

use super::json::Json;
use super::run::Launch;

/// Declares the features: a name in the plural, the fields that need it, and what to do without. A
/// field with a word (`launch=mpi`) needs it for that word only.
macro_rules! features {
    ($($(#[$doc:meta])* $variant:ident = $name:literal [$($field:literal),*], $do:literal;)*) => {
        /// Something that a job can ask for beyond a plain command on fixed nodes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Feature {
            $($(#[$doc])* $variant,)*
        }

        impl Feature {
            /// Every feature.
            pub const ALL: &[Feature] = &[$(Feature::$variant),*];

            /// What it is called in a message.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Feature::$variant => $name,)* }
            }

            /// The feature of this name.
            #[must_use]
            pub fn find(name: &str) -> Option<Feature> {
                Feature::ALL.iter().copied().find(|feature| feature.name() == name)
            }

            /// That of a launcher; none: every version has it.
            #[must_use]
            pub fn of_launch(launch: Launch) -> Option<Feature> {
                let word = || Json::Text(launch.as_str().into());
                Features::NONE.missing_for("launch", &word)
            }

            /// What gives the same today, or nearly.
            #[must_use]
            pub fn meanwhile(self) -> &'static str {
                match self { $(Feature::$variant => $do,)* }
            }

            /// The fields that need it.
            fn fields(self) -> &'static [&'static str] {
                match self { $(Feature::$variant => &[$($field),*],)* }
            }
        }
    };
}

features! {
    /// Several tasks in one job.
    Arrays = "arrays" ["array"],
        "submit a job for each task";
    /// Arrays over the product of parameters.
    Sweeps = "sweeps" ["sweep"],
        "submit a job for each combination";
    /// Jobs that wait for others.
    Dependencies = "dependencies" ["after"],
        "submit it when `yard wait JOB` returns";
    /// Jobs that wait for a time.
    StartTimes = "start times" ["not_before"],
        "submit it with hold: true, and `yard release JOB` when it is time";
    /// Jobs that give way to others.
    Preemption = "preemptible jobs" ["preemptible"],
        "leave the field out, and give the job a low priority";
    /// Gangs whose size may change.
    Elastic = "elastic jobs" ["regrow_after"],
        "write a fixed number of nodes";
    /// Gangs of several groups.
    Roles = "roles" ["roles"],
        "write nodes for all groups together, and let the command choose its part by \
            YARD_NODE_RANK";
    /// Nodes held ready for a failure.
    Spares = "spare nodes" ["spares"],
        "leave the field out: after a node failure, the job is retried on other nodes";
    /// Alternatives of shape.
    Alternatives = "alternatives" ["any_of"],
        "leave the field out, and ask for the shape that you want most";
    /// Shares of one GPU.
    GpuShares = "fractional GPUs" [],
        "write a whole GPU: 1";
    /// MIG instances.
    Mig = "MIG instances" ["resources.mig"],
        "leave the field out, and ask for a whole GPU: resources.gpus: 1";
    /// Rank-wise visibility and indices of GPUs.
    GpuViews = "GPU visibility options" ["resources.gpus.visible", "resources.gpus.ids"],
        "leave the field out: ranks see all GPUs of the node, and select one by \
         YARD_LOCAL_RANK";
    /// Constraints by topology.
    Topology = "topology constraints" ["place.within", "place.prefer"],
        "leave the field out, and name nodes by place.labels or place.only_nodes";
    /// Checks of the nodes before the start.
    Preflight = "preflight checks" ["preflight"],
        "leave the field out, and check what you need in prepare";
    /// A command before the ranks.
    Prepare = "prepare commands" ["prepare"],
        "put it at the beginning of the command";
    /// PyTorch's variables for ranks of ours.
    LaunchTorch = "PyTorch launchers" ["launch=torch"],
        "write launch: plain, and set MASTER_ADDR from YARD_MASTER_ADDR";
    /// PyTorch's own launcher.
    LaunchTorchrun = "torchrun launchers" ["launch=torchrun"],
        "write launch: torch: it starts a rank for each GPU and sets the same variables";
    /// MPI.
    LaunchMpi = "MPI launchers" ["launch=mpi"],
        "write launch: plain";
    /// What runs on MPI, and has settings of its own.
    LaunchOverMpi = "Horovod, Chainer and CNTK launchers"
        ["launch=horovod", "launch=chainer", "launch=cntk"],
        "write launch: mpi: they run on it";
    /// Another MPI than Open MPI.
    MpiKinds = "other MPI implementations" ["launch_options.mpi=mpich", "launch_options.mpi=intel"],
        "leave the field out: Open MPI starts the ranks";
    /// TensorFlow.
    LaunchTensorflow = "TensorFlow launchers" ["launch=tensorflow"],
        "write launch: plain, and make TF_CONFIG from YARD_HOSTS and YARD_RANK";
    /// JAX.
    LaunchJax = "JAX launchers" ["launch=jax"],
        "write launch: plain, and give jax.distributed.initialize YARD_MASTER_ADDR, \
            YARD_WORLD_SIZE and YARD_RANK";
    /// DeepSpeed.
    LaunchDeepspeed = "DeepSpeed launchers" ["launch=deepspeed"],
        "write launch: torch, and start the script itself without the program deepspeed";
    /// Hugging Face Accelerate.
    LaunchAccelerate = "Accelerate launchers" ["launch=accelerate"],
        "write launch: torch, and start the script itself without accelerate launch";
    /// Caffe and Caffe2.
    LaunchCaffe = "Caffe launchers" ["launch=caffe", "launch=caffe2"],
        "write launch: plain";
    /// Ray.
    LaunchRay = "Ray launchers" ["launch=ray"],
        "write launch: plain, and start ray on each node with the address YARD_MASTER_ADDR";
    /// One process that starts the rest itself.
    LaunchCustom = "custom launchers" ["launch=custom"],
        "write launch: plain with ranks_per_node: 1, and continue only where YARD_RANK is 0";
    /// The submitter's directory on the nodes.
    Code = "code uploads" ["code"],
        "leave the field out, and write a workdir that all nodes share";
    /// A virtual environment of the job's packages.
    Packages = "Python packages" ["python"],
        "leave the field out, and install the packages in prepare";
    /// Variables of the submitter's shell.
    InheritEnv = "inherited variables" ["inherit_env"],
        "leave the field out, and write the variables into env";
    /// Secrets of the cluster.
    Secrets = "secrets" ["secrets", "image.login"],
        "leave the field out, and let the command read a file that only you may read";
    /// Containers.
    Images = "container images" ["image"],
        "leave the field out, and install what the job needs on the nodes, or in prepare";
    /// Volumes.
    Mounts = "mounts" ["mounts"],
        "leave the field out, and use paths that are mounted on the nodes";
    /// Named input directories.
    Inputs = "inputs" ["inputs"],
        "leave the field out, and write the path on the nodes into env or the command";
    /// Named output directories.
    Outputs = "outputs" ["outputs"],
        "leave the field out, and write the path on the nodes into env or the command";
    /// Logs in a place of the user's.
    LogDirs = "log directories" ["logs.dir"],
        "leave the field out, and read the logs with `yard logs JOB`";
    /// How much output is kept, and for how long.
    LogLimits = "log limits" ["logs.max_per_rank", "logs.keep"],
        "leave the field out";
    /// Checkpoints that are published, asked for again and again, or waited for at a stop.
    Checkpoints = "published and periodic checkpoints"
        ["checkpoint.mode=published", "checkpoint.every", "checkpoint.max_grace"],
        "leave the field out: a checkpoint is requested before the time limit, and by `yard \
         checkpoint JOB`";
    /// Isolation beyond the default.
    StrictIsolation = "strict leases" ["isolation.class=strict", "isolation.lease"],
        "leave the field out: an attempt on a lost node stops itself shortly afterwards";
    /// Jobs that are neither moved nor killed.
    TolerantIsolation = "tolerant leases" ["isolation.class=tolerant"],
        "leave the field out: an attempt on a lost node stops itself shortly afterwards";
    /// Watching for silence.
    Stalls = "stall limits" ["stall.warn", "stall.kill"],
        "leave the field out, and set a time_limit";
    /// Metrics from logs and files, and external trackers.
    Metrics = "metric sources and trackers" ["metrics", "tracker"],
        "leave the field out, and read the values with `yard logs JOB`";
    /// Hyperparameter searches.
    Searches = "hyperparameter searches" ["search"],
        "use sweep for a grid of parameters";
    /// Batch scoring.
    Batches = "batch scoring jobs" ["batch"],
        "use an array, and let each task pick its items by YARD_TASK_INDEX";
    /// Messages to webhooks.
    Notifications = "notifications" ["notify"],
        "leave the field out, and send the notification from a script after `yard wait JOB`";
}

const _: () = assert!(Feature::ALL.len() <= 64, "a set of features is one word");

/// A set of features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(u64);

impl Features {
    /// None: what a plain job needs is always there.
    pub const NONE: Features = Features(0);

    /// All of them.
    #[must_use]
    pub fn all() -> Features {
        Feature::ALL.iter().fold(Features::NONE, |set, feature| set.with(*feature))
    }

    /// The set and one more.
    #[must_use]
    pub fn with(self, feature: Feature) -> Features {
        Features(self.0 | 1 << feature as u32)
    }

    /// The set without one.
    #[must_use]
    pub fn without(self, feature: Feature) -> Features {
        Features(self.0 & !(1 << feature as u32))
    }

    /// Whether the feature is in the set.
    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        self.0 & (1 << feature as u32) != 0
    }

    /// Those that are in the set.
    pub fn list(self) -> impl Iterator<Item = Feature> {
        Feature::ALL.iter().copied().filter(move |feature| self.has(*feature))
    }

    /// The first feature that a field with this value needs, and that is not in the set. `path` is
    /// without positions.
    pub(crate) fn missing_for(self, path: &str, value: &dyn Fn() -> Json) -> Option<Feature> {
        let path = ["roles.", "any_of."].iter().find_map(|p| path.strip_prefix(p)).unwrap_or(path);
        let needs = |entry: &str| match entry.split_once('=') {
            // Whoever wants nothing of it needs no feature.
            None => entry == path && value() != Json::Null,
            Some((field, word)) => field == path && value() == Json::Text(word.into()),
        };
        let needs_any = |feature: &Feature| feature.fields().iter().any(|entry| needs(entry));
        Feature::ALL.iter().copied().filter(|feature| !self.has(*feature)).find(needs_any)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_hold_what_was_put_in() {
        let set = Features::NONE.with(Feature::Mig);
        assert!(set.has(Feature::Mig) && !set.has(Feature::Arrays));
        assert_eq!(set.without(Feature::Mig), Features::NONE);
        assert!(Feature::ALL.iter().all(|feature| Features::all().has(*feature)));
        assert_eq!(set.list().collect::<Vec<_>>(), [Feature::Mig]);
        let named = |feature: &Feature| Feature::find(feature.name()) == Some(*feature);
        assert!(Feature::ALL.iter().all(named), "no name is there twice");
        assert_eq!(Feature::find("time travel"), None);
    }

    #[test]
    fn fields_need_features_by_path_and_word() {
        let word = |word: &str| Json::Text(word.into());
        let of = |path: &str, value: &str| Features::NONE.missing_for(path, &|| word(value));
        assert_eq!(of("launch", "mpi"), Some(Feature::LaunchMpi));
        assert_eq!(of("launch", "plain"), None);
        assert_eq!(Feature::of_launch(Launch::Horovod), Some(Feature::LaunchOverMpi));
        assert_eq!(of("roles.resources.mig", "1g.10gb:1"), Some(Feature::Mig));
    }
}
