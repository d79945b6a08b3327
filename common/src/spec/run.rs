//! The fields that control how ranks are started: launcher, command, environment, image and process
//! limits.
//!
//! A `record!` declares a mapping of the job file. After its name, `short "x"` lets a plain scalar
//! stand for the field `x`, and `check f` validates the mapping with `f`. A [`Word`] is any
//! non-blank text. A `Node` is an element of the parsed YAML tree, and a `Walk` collects the
//! problems while that tree is read. An `Issue` is a problem that does not have its location yet.
//!
//! In a `keyword_enum!`, the string after the name is what error messages show as the expected
//! value.

use super::declare::{keyword_enum, record};
use super::job::JobFields;
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::scalar::{Count, Limit};
use super::text::{EnvPattern, ImageRef, Interface, Name, Text, Word};
use super::tree::{Node, Value};
use super::walk::{JsonDetail, MapView, SpecValue, Walk, expand_short_form};
use crate::image::NO_IMAGE;
use crate::{Bytes, ErrorCode};

keyword_enum! {
    /// The launcher: how ranks are started and find each other.
    pub enum Launch("a launcher name") {
        /// No launcher: ranks find each other through environment variables only.
        Plain = "plain",
        /// An MPI launcher.
        Mpi = "mpi",
        /// One process per GPU with PyTorch's variables.
        Torch = "torch",
        /// PyTorch's own launcher, one per node.
        Torchrun = "torchrun",
        /// TensorFlow, configured through `TF_CONFIG`.
        Tensorflow = "tensorflow",
        /// JAX, configured through environment variables that point to JAX's own coordinator
        /// process.
        Jax = "jax",
        /// Horovod.
        Horovod = "horovod",
        /// DeepSpeed's own launcher, one per node.
        Deepspeed = "deepspeed",
        /// The launcher of Hugging Face Accelerate, one per node.
        Accelerate = "accelerate",
        /// ChainerMN over MPI.
        Chainer = "chainer",
        /// CNTK over MPI.
        Cntk = "cntk",
        /// Caffe.
        Caffe = "caffe",
        /// Caffe2.
        Caffe2 = "caffe2",
        /// A Ray cluster.
        Ray = "ray",
        /// The command runs once, on the first node, and starts the other processes itself.
        Custom = "custom",
        /// Like `custom`, and the command can start groups of ranks with `yard step`.
        Steps = "steps",
    }
}

keyword_enum! {
    /// An MPI implementation.
    pub enum MpiKind("an MPI implementation") {
        /// Open MPI.
        Openmpi = "openmpi",
        /// MPICH and its derivatives.
        Mpich = "mpich",
        /// Intel MPI.
        Intel = "intel",
    }
}

keyword_enum! {
    /// The CPU binding of a rank.
    pub enum Bind("a CPU binding") {
        /// No binding.
        None = "unbound",
        /// The rank's own cores.
        Core = "core",
        /// A CPU socket.
        Socket = "socket",
        /// A NUMA node.
        Numa = "numa",
    }
}

keyword_enum! {
    /// The library or protocol through which ranks communicate.
    pub enum Backend("a communication backend") {
        /// NCCL.
        Nccl = "nccl",
        /// Gloo.
        Gloo = "gloo",
        /// MPI.
        Mpi = "mpi",
        /// TCP.
        Tcp = "tcp",
    }
}

record! {
    /// Launcher options. Each launcher supports only some of them.
    pub struct LaunchOptions {
        /// MPI implementation, for MPI launchers. Defaults to the one that the program is linked
        /// against, or else that of `mpirun` in `PATH`.
        mpi: Option<MpiKind> = None,
        /// CPU binding of MPI ranks; unbound by default. `core` gives each rank its own CPUs, and
        /// `socket` or `numa` all CPUs of the socket or NUMA node that contains them.
        bind: Option<Bind> = None,
        /// Network interface, for all launchers except `plain`, `custom` and `steps`. Defaults to
        /// the best network that all nodes share.
        interface: Option<Interface> = None,
        /// Backend that `torch` and `torchrun` pass to the script in `AZ_BATCHAI_PYTORCH_BACKEND`.
        backend: Option<Backend> = None,
        /// Rendezvous port for `torch`, `torchrun`, `accelerate`, `deepspeed`, `jax`, `tensorflow`
        /// and `ray`. Defaults to a port from 20,000 up, chosen per allocation.
        port: Option<Count<1_024, 65_535>> = None,
    }
}

impl LaunchOptions {
    /// The default, in which no option is set.
    pub const NONE: LaunchOptions =
        LaunchOptions { mpi: None, bind: None, interface: None, backend: None, port: None };

    /// The names of the options that are set.
    pub(crate) fn specified_names(&self) -> Vec<&'static str> {
        let options = [
            ("mpi", self.mpi.is_some()),
            ("bind", self.bind.is_some()),
            ("interface", self.interface.is_some()),
            ("backend", self.backend.is_some()),
            ("port", self.port.is_some()),
        ];
        options.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect()
    }
}

impl Launch {
    /// The names of the options that the launcher supports.
    #[must_use]
    pub fn options(self) -> &'static [&'static str] {
        match self {
            Launch::Mpi | Launch::Horovod | Launch::Chainer | Launch::Cntk | Launch::Caffe => {
                &["mpi", "bind", "interface"]
            }
            Launch::Torch | Launch::Torchrun => &["interface", "backend", "port"],
            Launch::Caffe2 => &["interface"],
            Launch::Accelerate
            | Launch::Deepspeed
            | Launch::Tensorflow
            | Launch::Jax
            | Launch::Ray => &["interface", "port"],
            Launch::Plain | Launch::Custom | Launch::Steps => &[],
        }
    }

    /// Whether the launcher starts one rank per GPU by default.
    #[must_use]
    pub fn starts_rank_per_gpu(self) -> bool {
        match self {
            Launch::Torch | Launch::Horovod | Launch::Chainer | Launch::Mpi | Launch::Cntk => true,
            Launch::Plain
            | Launch::Torchrun
            | Launch::Accelerate
            | Launch::Deepspeed
            | Launch::Tensorflow
            | Launch::Jax
            | Launch::Caffe
            | Launch::Caffe2
            | Launch::Ray
            | Launch::Custom
            | Launch::Steps => false,
        }
    }

    /// Whether the command runs once, on the first node, and starts all other processes itself.
    #[must_use]
    pub fn runs_command_once(self) -> bool {
        matches!(self, Launch::Custom | Launch::Steps)
    }

    /// Whether the launcher uses MPI to start the ranks and connect them.
    #[must_use]
    pub fn uses_mpi(self) -> bool {
        match self {
            Launch::Mpi | Launch::Horovod | Launch::Chainer | Launch::Cntk | Launch::Caffe => true,
            Launch::Plain
            | Launch::Torch
            | Launch::Torchrun
            | Launch::Accelerate
            | Launch::Deepspeed
            | Launch::Tensorflow
            | Launch::Jax
            | Launch::Caffe2
            | Launch::Ray
            | Launch::Custom
            | Launch::Steps => false,
        }
    }
}

/// A command that a job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A command line, which is passed to the job's shell unchanged.
    Shell(Word),
    /// A program and its arguments, run without a shell. Placeholders in them are replaced; see
    /// [`super::placeholder`].
    Exec(Vec<Text>),
}

impl SpecValue for Command {
    fn read(node: &Node, walk: &mut Walk) -> Option<Command> {
        match &node.value {
            Value::Scalar(..) => Word::read(node, walk).map(Command::Shell),
            Value::List(items) if items.is_empty() => {
                let issue =
                    Issue::new(ErrorCode::OutOfRange, "the list is empty", "name a program");
                walk.reject(node, issue);
                None
            }
            Value::List(_) => Vec::read(node, walk).map(Command::Exec),
            Value::Map(_) => {
                let fix = "write a shell command line, or a list of arguments";
                walk.reject(node, super::walk::wrong_type_issue(node, "a command", fix));
                None
            }
        }
    }

    fn write(&self, detail: JsonDetail) -> Json {
        match self {
            Command::Shell(line) => line.write(detail),
            Command::Exec(args) => args.write(detail),
        }
    }

    fn type_name() -> String {
        "string or list of strings".into()
    }

    fn schema() -> Schema {
        Schema::scalar().or_list()
    }
}

/// The program and option that run a [`Command::Shell`], unless the job sets `shell`.
pub const DEFAULT_SHELL: [&str; 2] = ["/bin/bash", "-c"];

impl JobFields {
    /// The program and options that run a [`Command::Shell`].
    #[must_use]
    pub fn shell_command(&self) -> Vec<&str> {
        let words = self.shell.as_ref().map(|words| words.iter().map(Word::as_str).collect());
        words.unwrap_or_else(|| DEFAULT_SHELL.into())
    }

    /// Whether the shell text `text` stops at the first command that fails. A script with `#!`,
    /// and a shell that the job names, behave as they do elsewhere.
    #[must_use]
    pub fn stops_at_failure(&self, text: &str) -> bool {
        self.shell.is_none() && !text.starts_with("#!")
    }
}

/// The environment variables that a job inherits from the submitter's shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InheritEnv {
    /// The variables that match one of these patterns.
    Names(Vec<EnvPattern>),
    /// All variables.
    All,
}

impl InheritEnv {
    /// Inherits no variables.
    pub const NONE: InheritEnv = InheritEnv::Names(Vec::new());
}

impl SpecValue for InheritEnv {
    fn read(node: &Node, walk: &mut Walk) -> Option<InheritEnv> {
        let is_all = |item: &Node| matches!(&item.value, Value::Scalar(text, _) if text == "all");
        // Both `all` and `[all]` are accepted.
        let possible_keyword = match &node.value {
            Value::List(items) if items.len() == 1 => &items[0],
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => node,
        };
        if is_all(possible_keyword) {
            return Some(InheritEnv::All);
        }
        Vec::read(node, walk).map(InheritEnv::Names)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        match self {
            InheritEnv::Names(names) => names.write(detail),
            InheritEnv::All => Json::List(vec![Json::Text("all".into())]),
        }
    }

    fn type_name() -> String {
        "list of names and patterns".into()
    }
}

keyword_enum! {
    /// How a secret reaches the ranks.
    pub enum SecretAs("env or file") {
        /// As the variable's value.
        Env = "env",
        /// In a file on an in-memory file system. The variable holds the file's path.
        File = "file",
    }
}

record! {
    /// A reference to a secret. The secret's value is never part of a job file.
    /// Delivery defaults to a file, because every child process inherits the environment, and
    /// environments end up in logs.
    pub struct SecretRef short "secret" {
        /// Name of your personal secret or, if you have none with that name, of the workspace's.
        secret: Name,
        /// Whether the variable contains the secret's value or the path of a file with the value.
        delivery as "as": SecretAs = SecretAs::File,
    }
}

record! {
    /// Resource limits of the ranks' processes.
    pub struct Limits {
        /// Maximum number of open files. `max` is 1,048,576, or the node's limit if that is lower.
        nofile: Limit<Count<64, { u32::MAX }>> = Limit::Max,
        /// Maximum locked memory.
        memlock: Limit<Bytes> = Limit::Max,
        /// Maximum size of a core file.
        core: Limit<Bytes> = Limit::At(Bytes(0)),
        /// Maximum stack size. Defaults to the node's setting.
        stack: Option<Limit<Bytes>> = None,
        /// Maximum number of processes and threads per node, where cgroups enforce it. Defaults to
        /// half of the node's limit.
        pids: Option<Limit<Count<16, { u32::MAX }>>> = None,
    }
}

impl Limits {
    /// The defaults: `max` for open files and for locked memory, and no core files.
    pub const DEFAULT: Limits = Limits {
        nofile: Limit::Max,
        memlock: Limit::Max,
        core: Limit::At(Bytes(0)),
        stack: None,
        pids: None,
    };
}

keyword_enum! {
    /// The pull policy of an image.
    pub enum Pull("missing, always or never") {
        /// Resolves the tag at the registry, and pulls the layers that the node lacks. Uses the
        /// node's cached image if the registry is unreachable.
        Missing = "missing",
        /// Resolves the tag at the registry for every attempt, and fails if the registry is
        /// unreachable. It too pulls only the layers that the node lacks.
        Always = "always",
        /// Never pulls: the node must already have the image.
        Never = "never",
    }
}

record! {
    /// A container image.
    pub struct Image short "ref" check check_image {
        /// Image reference. `host` runs without an image, even if the pool has one.
        reference as "ref": ImageRef,
        /// Secret that contains the registry credentials.
        login: Option<Name> = None,
        /// Whether registry credentials are read from `~/.docker/config.json` on the node.
        docker_config: bool = false,
        /// Size of `/dev/shm`. Defaults to the job's memory.
        shm_size: Option<Bytes> = None,
        /// When the image is pulled.
        pull: Pull = Pull::Missing,
        /// Whether the image's `ENTRYPOINT` runs, with the command as its arguments.
        entrypoint: bool = false,
        /// Whether your home directory is mounted, instead of an empty one.
        home: bool = false,
        /// Whether you are root inside the container, and own the image's root-owned files.
        root: bool = false,
        /// Whether ranks start in the image's `WORKDIR`. Defaults to true if the job sets neither
        /// `workdir` nor `code`.
        use_workdir: Option<bool> = None,
    }
}

impl Image {
    /// An image with default settings.
    #[must_use]
    pub fn new(reference: ImageRef) -> Image {
        Image {
            reference,
            login: None,
            docker_config: false,
            shm_size: None,
            pull: Pull::Missing,
            entrypoint: false,
            home: false,
            root: false,
            use_workdir: None,
        }
    }
}

impl JobFields {
    /// The image in which the job's ranks run, or `None` if they run directly on the node.
    #[must_use]
    pub fn container_image(&self) -> Option<&Image> {
        self.image.as_ref().filter(|image| image.reference.as_str() != NO_IMAGE)
    }
}

fn check_image(image: &Image, map: &MapView<'_>, walk: &mut Walk) {
    if image.shm_size == Some(Bytes(0)) {
        let issue = Issue::new(
            ErrorCode::OutOfRange,
            "the shared memory size cannot be zero",
            "write a size such as 1GiB",
        );
        walk.within("shm_size", |walk| walk.report(map.location, "0".into(), issue));
    }
    if image.login.is_some() && image.docker_config {
        let issue = Issue::new(ErrorCode::Conflict, "login is set too", "keep one of the two");
        walk.within("docker_config", |walk| walk.report(map.location, "true".into(), issue));
    }
}
