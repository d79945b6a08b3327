//! How ranks are started: launcher, command, environment, image, limits.

use super::declare::{record, words};
use super::job::JobFields;
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::scalar::{Count, Limit};
use super::text::{EnvPattern, ImageRef, Interface, Name, Text, Word};
use super::tree::{Node, Value};
use super::walk::{Detail, MapView, Part, Walk, long_form};
use crate::image::HOST;
use crate::{Bytes, ErrorCode};

words! {
    /// What starts the ranks and tells them of each other.
    pub enum Launch("a launcher name") {
        /// Nothing but the environment of every rank.
        Plain = "plain",
        /// An MPI launcher.
        Mpi = "mpi",
        /// One process per GPU with PyTorch's variables.
        Torch = "torch",
        /// PyTorch's own launcher, one per node.
        Torchrun = "torchrun",
        /// `TF_CONFIG`.
        Tensorflow = "tensorflow",
        /// JAX's coordinator variables.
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
        /// Once, on the first node; the command starts the rest itself.
        Custom = "custom",
    }
}

words! {
    /// A kind of MPI.
    pub enum MpiKind("an MPI implementation") {
        /// Open MPI.
        Openmpi = "openmpi",
        /// MPICH and its relatives.
        Mpich = "mpich",
        /// Intel MPI.
        Intel = "intel",
    }
}

words! {
    /// What a rank is bound to.
    pub enum Bind("a CPU binding") {
        /// Nothing.
        None = "unbound",
        /// Cores.
        Core = "core",
        /// A socket.
        Socket = "socket",
        /// A NUMA domain.
        Numa = "numa",
    }
}

words! {
    /// How ranks speak to each other.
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
    /// Options of launchers; each is for some launchers only.
    pub struct LaunchOptions {
        /// MPI implementation, for MPI launchers. Defaults to the one that the program is linked
        /// against, or else that of `mpirun` in `PATH`.
        mpi: Option<MpiKind> = None,
        /// CPU binding of MPI ranks; unbound by default. `core` gives each rank its own CPUs, and
        /// `socket` or `numa` all CPUs of the socket or NUMA node that contains them.
        bind: Option<Bind> = None,
        /// Network interface, for all launchers except `plain` and `custom`. Defaults to the best
        /// network that all nodes share.
        interface: Option<Interface> = None,
        /// Backend that `torch` and `torchrun` pass to the script in `AZ_BATCHAI_PYTORCH_BACKEND`.
        backend: Option<Backend> = None,
        /// Rendezvous port for `torch`, `torchrun`, `accelerate`, `deepspeed`, `jax`, `tensorflow`
        /// and `ray`. Defaults to a port from 20,000 up, chosen per allocation.
        port: Option<Count<1_024, 65_535>> = None,
    }
}

impl LaunchOptions {
    /// None.
    pub const NONE: LaunchOptions =
        LaunchOptions { mpi: None, bind: None, interface: None, backend: None, port: None };

    /// The options that are set, by name.
    pub(crate) fn set(&self) -> Vec<&'static str> {
        let set = [
            ("mpi", self.mpi.is_some()),
            ("bind", self.bind.is_some()),
            ("interface", self.interface.is_some()),
            ("backend", self.backend.is_some()),
            ("port", self.port.is_some()),
        ];
        set.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect()
    }
}

impl Launch {
    /// The options that the launcher knows.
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
            Launch::Plain | Launch::Custom => &[],
        }
    }

    /// Whether one rank per GPU is started when the job does not say how many.
    #[must_use]
    pub fn is_per_gpu(self) -> bool {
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
            | Launch::Custom => false,
        }
    }

    /// Whether its ranks speak MPI: one program starts them all.
    #[must_use]
    pub fn is_over_mpi(self) -> bool {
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
            | Launch::Custom => false,
        }
    }
}

/// What is run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A line for the job's shell, untouched.
    Shell(Word),
    /// A program and its words, without a shell. [`super::placeholder`]s are replaced.
    Exec(Vec<Text>),
}

impl Part for Command {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Command> {
        match &node.value {
            Value::Scalar(..) => Word::read(node, walk).map(Command::Shell),
            Value::List(items) if items.is_empty() => {
                let issue =
                    Issue::new(ErrorCode::OutOfRange, "the list is empty", "name a program");
                walk.refuse(node, issue);
                None
            }
            Value::List(_) => Vec::read(node, walk).map(Command::Exec),
            Value::Map(_) => {
                let fix = "write a shell command line, or a list of arguments";
                walk.refuse(node, super::walk::wrong_type(node, "a command", fix));
                None
            }
        }
    }

    fn write(&self, detail: Detail) -> Json {
        match self {
            Command::Shell(line) => line.write(detail),
            Command::Exec(words) => words.write(detail),
        }
    }

    fn type_name() -> String {
        "string or list of strings".into()
    }

    fn schema() -> Schema {
        Schema::scalar().or_list()
    }
}

/// The shell of commands that are a line.
pub(crate) fn default_shell() -> Vec<Word> {
    vec![Word::constant("/bin/bash"), Word::constant("-c")]
}

/// Variables of the submitter's shell that are passed on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InheritEnv {
    /// These.
    Names(Vec<EnvPattern>),
    /// Every one.
    All,
}

impl InheritEnv {
    /// None.
    pub const NONE: InheritEnv = InheritEnv::Names(Vec::new());
}

impl Part for InheritEnv {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<InheritEnv> {
        let is_all = |item: &Node| matches!(&item.value, Value::Scalar(t, _) if t == "all");
        let alone = match &node.value {
            Value::List(items) if items.len() == 1 => &items[0],
            Value::Scalar(..) | Value::List(_) | Value::Map(_) => node,
        };
        if is_all(alone) {
            return Some(InheritEnv::All);
        }
        Vec::read(node, walk).map(InheritEnv::Names)
    }

    fn write(&self, detail: Detail) -> Json {
        match self {
            InheritEnv::Names(names) => names.write(detail),
            InheritEnv::All => Json::List(vec![Json::Text("all".into())]),
        }
    }

    fn type_name() -> String {
        "list of names and patterns".into()
    }
}

words! {
    /// How a secret reaches the ranks.
    pub enum SecretAs("env or file") {
        /// As the variable's value.
        Env = "env",
        /// In a file in memory; the variable holds its path.
        File = "file",
    }
}

record! {
    /// A secret of the workspace, by name; its value is never part of a job. A file by itself: what
    /// is in the environment is read by every child, and ends up in logs.
    pub struct SecretRef short "secret" {
        /// Name of the secret in the workspace.
        secret: Name,
        /// Whether the variable contains the secret's value or the path of a file with the value.
        delivery as "as": SecretAs = SecretAs::File,
    }
}

record! {
    /// Limits of each rank's process.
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
    /// As high as the node allows, and no core files.
    pub const DEFAULT: Limits = Limits {
        nofile: Limit::Max,
        memlock: Limit::Max,
        core: Limit::At(Bytes(0)),
        stack: None,
        pids: None,
    };
}

words! {
    /// When an image is fetched.
    pub enum Pull("missing, always or never") {
        /// What the node lacks of it; if the registry does not answer, the node's copy will do.
        Missing = "missing",
        /// The same, and the registry must answer.
        Always = "always",
        /// Never: the node must have it.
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
    /// One of which no more is said.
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
    /// The image that its ranks run in; none: they run on the node itself.
    #[must_use]
    pub fn container(&self) -> Option<&Image> {
        self.image.as_ref().filter(|image| image.reference.as_str() != HOST)
    }
}

fn check_image(value: &Image, map: &MapView<'_>, walk: &mut Walk<'_>) {
    if value.shm_size == Some(Bytes(0)) {
        let issue = Issue::new(
            ErrorCode::OutOfRange,
            "the shared memory size cannot be zero",
            "write a size such as 1GiB",
        );
        walk.within("shm_size", |walk| walk.report(map.at, "0".into(), issue));
    }
    if value.login.is_some() && value.docker_config {
        let issue = Issue::new(ErrorCode::Conflict, "login is set too", "keep one of the two");
        walk.within("docker_config", |walk| walk.report(map.at, "true".into(), issue));
    }
}
