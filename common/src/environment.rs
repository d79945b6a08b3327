//! The environment variables that Trainyard sets or reads.
//!
//! These tables generate `docs/reference/environment.md`. A test fails if the source code uses a
//! `YARD_` variable that the tables lack.

use crate::spec::placeholder::NON_PLACEHOLDER_VARIABLES;

/// Related variables: one section of the reference.
#[derive(Clone, Copy, Debug)]
pub struct VariableGroup {
    title: &'static str,
    introduction: &'static str,
    /// Each row has space-separated variable names, and their description in Markdown.
    rows: &'static [(&'static str, &'static str)],
}

impl VariableGroup {
    /// The names of the group's variables. A suffix in angle brackets, such as `<ID>`, is a
    /// placeholder.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.rows.iter().flat_map(|(names, _)| names.split(' '))
    }

    fn render_markdown(&self) -> String {
        let rows = self.rows.iter().map(|(names, description)| {
            format!("| {} | {description} |\n", code_list(names.split(' ')))
        });
        let rows: String = rows.collect();
        let VariableGroup { title, introduction, .. } = self;
        format!("\n## {title}\n\n{introduction}\n\n| Variable | Description |\n|---|---|\n{rows}")
    }
}

/// The environment variable reference as Markdown.
#[must_use]
pub fn reference_page() -> String {
    let sections: String = JOB_VARIABLES
        .iter()
        .chain(CLI_AND_OPERATOR_VARIABLES)
        .map(VariableGroup::render_markdown)
        .collect();
    let names_unusable_as_placeholders = code_list(NON_PLACEHOLDER_VARIABLES.iter().copied());
    format!(
        "# Environment variables\n\n\
         <!-- Generated from common/src/environment.rs. To update: \
         UPDATE=1 cargo test -p yard-common reference -->\n\n\
         To see the variables that a job gets, run `yard run -- env`.\n\n\
         A [command that is a list](../job-file.md#commands) can use a job's `YARD_` variables as \
         `${{NAME}}`, except for\n{names_unusable_as_placeholders}.\n{sections}"
    )
}

/// Formats names as a comma-separated list of Markdown code spans.
fn code_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

/// The variables that the ranks of a job get.
pub const JOB_VARIABLES: &[VariableGroup] = &[
    VariableGroup {
        title: "Job variables",
        introduction: "A rank inherits no environment variables from the agent. It gets the \
             following ones, and then those in the job's `env`.",
        rows: &[
            ("HOME USER LOGNAME SHELL", "Those of the account that runs the job."),
            ("LANG", "`C.UTF-8`"),
            (
                "PATH",
                "The agent's `job_path`, preceded by an active [virtual \
                 environment](../python.md#which-environment). The directory of `yard` comes \
                 first in a job with `checkpoint`, and last in any other job.",
            ),
            (
                "TMPDIR",
                "A directory whose files are deleted with the attempt: `/tmp/.tmp` if `/tmp` is \
                 private, or else `tmp` in the scratch directory.",
            ),
            (
                "PYTHONPATH",
                "Ends with the directory of [`yardwork`](../python-sdk.md#inside-a-job).",
            ),
            ("PYTHONUNBUFFERED", "`1`"),
            (
                "OMP_NUM_THREADS",
                "The job's CPUs on this node divided by its ranks there, and at least 1.",
            ),
            (
                "CUDA_VISIBLE_DEVICES",
                "The attempt's GPUs on this node, as \
                 [indices or UUIDs](../job-file.md#gpu-ids), \
                 in the same order for all ranks; empty without GPUs. [`visible` and \
                 `ids`](job-file.md#resources) in `resources.gpus` change the value.",
            ),
            (
                "YARD_JOB_ID YARD_JOB_NAME YARD_WORKSPACE YARD_EXPERIMENT YARD_OWNER",
                "The job's id, name, workspace, experiment and owner.",
            ),
            (
                "YARD_TASK_INDEX YARD_TASK_COUNT",
                "The task's index in an array or sweep, and the number of tasks. Other jobs get \
                 0 and 1.",
            ),
            (
                "YARD_PARAM_<NAME>",
                "A parameter of a [search](../sweeps.md#parameters), of a [sweep](../sweeps.md), \
                 or of the task's row in `array.each`.",
            ),
            (
                "YARD_PARAMS",
                "All those parameters as a JSON object with typed values. It is not set if it \
                 would exceed 120 KiB.",
            ),
            (
                "YARD_ATTEMPT YARD_LAST_CAUSE",
                "The attempt number, from 1, and the previous attempt's cause, such as \
                 `NodeLost`. The cause is empty in the first attempt.",
            ),
            (
                "YARD_ROLE YARD_ROLE_RANK",
                "The [role](../launchers.md#roles), or `main` without roles, and the rank within \
                 it.",
            ),
            ("YARD_RANK YARD_LOCAL_RANK", "The rank in the task, and on this node."),
            (
                "YARD_WORLD_SIZE YARD_LOCAL_WORLD_SIZE",
                "The number of ranks in the task, and on this node.",
            ),
            (
                "YARD_NODE_RANK YARD_NODE_NAME YARD_NUM_NODES",
                "This node's index and name, and the number of nodes.",
            ),
            (
                "YARD_MANAGED_NODE",
                "`true` on a machine that a [managed pool](../operating/autoscaling.md) has \
                 created, and unset on other nodes.",
            ),
            ("YARD_NUM_GPUS", "The number of the attempt's GPUs on this node."),
            (
                "YARD_HOSTS YARD_MASTER_ADDR",
                "The comma-separated addresses of all nodes, and the first of them.",
            ),
            (
                "YARD_MASTER_PORT",
                "The rendezvous port, with launchers that take `launch_options.port`.",
            ),
            (
                "YARD_RSH",
                "With `launch: mpi`, `custom` or `steps`, a replacement for `ssh` between the \
                 job's nodes.",
            ),
            ("YARD_STEP_SOCKET", "With `launch: steps`, the socket that `yard step` uses."),
            (
                "YARD_STEP YARD_STEP_NAME",
                "In a [step](../steps.md), its number and name. The other variables of this table \
                 then describe the step.",
            ),
            (
                "YARD_SLURM_PID",
                "In a job of `sbatch`, the process that copies its output to the logs.",
            ),
            ("YARD_HOSTFILE", "A file with a line `NODE slots=RANKS` for each node."),
            (
                "YARD_CODE_DIR",
                "With `code`, this node's copy of the [uploaded directory](../code.md).",
            ),
            (
                "YARD_GIT_REVISION",
                "With `code`, the git commit of the upload, followed by `+` if the files differ \
                 from it. It is empty outside a repository.",
            ),
            (
                "YARD_INPUT_<ID>",
                "The path of an [input](../datasets.md#inputs), or of its copy on this node.",
            ),
            (
                "YARD_INPUT_ROWS",
                "With `--rows-per-task`, the directory with [each task's \
                 rows](../job-file.md#several-rows-per-task).",
            ),
            ("YARD_OUTPUT_<ID>", "The absolute path of an [output](../outputs.md)."),
            (
                "YARD_JOB_TEMP",
                "The attempt's scratch directory on this node. It is deleted after the attempt.",
            ),
            (
                "YARD_SHARED_TEMP",
                "A directory that all of the job's nodes share, deleted after the attempt. It is \
                 set if the agents have a [`shared_dir`](../configuration.md#agenttoml) and the \
                 command mentions this variable.",
            ),
            (
                "YARD_LOG_DIR",
                "The directory with the attempt's logs on this node. Only the job's user can \
                 read it; others use `yard logs`.",
            ),
            (
                "YARD_SEARCH_METRIC",
                "In a [search](../sweeps.md#hyperparameter-search), the metric that ranks the \
                 trials.",
            ),
            ("YARD_METRICS_SOCKET", "The Unix socket that accepts [metrics](../metrics.md)."),
            (
                "YARD_RUN_ID YARD_RUN_NAME",
                "With `tracker`, a unique id and a name that all attempts of a task share.",
            ),
            (
                "YARD_JOB_MOUNT_ROOT",
                "With `mounts`, the parent directory of [volumes](../datasets.md#volumes) that \
                 have a relative `path`.",
            ),
            ("YARD_IMAGE_DIGEST", "The digest of the job's [image](../images.md), if it has one."),
            (
                "VIRTUAL_ENV CONDA_PREFIX",
                "With `python`, the job's [Python environment](../python.md). Its programs come \
                 first in `PATH`.",
            ),
            (
                "YARD_PYTHON_OVERLAY",
                "With `python`, the directory where [your own \
                 packages](../python.md#your-own-packages) are installed.",
            ),
            (
                "YARD_CHECKPOINT_DIR YARD_CHECKPOINT_REQUEST",
                "With [`checkpoint`](../checkpoints.md), the directory for checkpoints, and the \
                 file that requests one.",
            ),
            (
                "YARD_RESUME_FROM YARD_RESUME_STEP",
                "With `checkpoint`, the task's last checkpoint and its step. They are empty and \
                 `0` if there is none. With `checkpoint.path`, the step is the number in \
                 the checkpoint's name, and is not set if that has none.",
            ),
            (
                "YARD_RESUME_PREVIOUS YARD_RESUME_PREVIOUS_STEP",
                "The same for [the checkpoint before that \
                 one](../checkpoints.md#falling-back-to-the-previous-checkpoint).",
            ),
            (
                "YARD_END_TIME",
                "The Unix time at which the job's or queue's time limit expires, if there is \
                 one. A change by `yard set` reaches only tasks that start later.",
            ),
            (
                "YARD_SOCKET YARD_ASSIGNMENT",
                "Internal. The first is set if the launcher is `mpi` or `custom`, or if the job \
                 has `checkpoint`.",
            ),
        ],
    },
    VariableGroup {
        title: "Launcher variables",
        introduction: "Each [launcher](../launchers.md) adds the variables that its framework \
             reads.",
        rows: &[
            ("MASTER_ADDR MASTER_PORT", "`torch`: the rendezvous address and port."),
            ("RANK LOCAL_RANK", "`torch`: the rank in the task, and on this node."),
            (
                "WORLD_SIZE LOCAL_WORLD_SIZE",
                "`torch`: the number of ranks in the task, and on this node.",
            ),
            ("NODE_RANK GROUP_RANK", "`torch`: this node's index."),
            (
                "PET_NNODES PET_NODE_RANK PET_NPROC_PER_NODE PET_MASTER_ADDR PET_MASTER_PORT",
                "`torchrun`: the defaults for its flags of the same names.",
            ),
            (
                "JAX_COORDINATOR_ADDRESS JAX_NUM_PROCESSES JAX_PROCESS_ID",
                "`jax`: the arguments of `jax.distributed.initialize`.",
            ),
            (
                "TF_CONFIG",
                "`tensorflow`: the cluster and this rank's task, if the job has several ranks.",
            ),
            (
                "YARD_GPU_INDICES",
                "`deepspeed`: the CUDA indices of the attempt's GPUs, if they do not start at 0.",
            ),
            ("RAY_ADDRESS", "`ray`: the address of the Ray head."),
            ("RAY_AUTH_MODE", "`ray`: `token`, so that other jobs cannot use the Ray cluster."),
            ("RAY_AUTH_TOKEN", "`ray`: the token of this attempt."),
            (
                "NCCL_SOCKET_IFNAME GLOO_SOCKET_IFNAME",
                "Launchers other than `plain`, `custom` and MPI: the [network \
                 interface](../launchers.md#the-network), if one was selected. \
                 `NCCL_SOCKET_IFNAME` in the node's `/etc/nccl.conf` replaces an automatic choice.",
            ),
            (
                "OMPI_<SETTING> PRTE_<SETTING>",
                "MPI launchers and `custom`: Open MPI settings, such as the remote shell and the \
                 network interface.",
            ),
            (
                "PMI_<NAME> PMIX_<NAME> OMPI_COMM_WORLD_<NAME>",
                "MPI launchers: the rank, the size and the connection to the process manager, \
                 depending on the MPI implementation.",
            ),
            (
                "HYDRA_LAUNCHER HYDRA_LAUNCHER_EXEC I_MPI_HYDRA_BOOTSTRAP \
                 I_MPI_HYDRA_BOOTSTRAP_EXEC",
                "`custom` on several nodes: settings that make MPICH and Intel MPI use \
                 `YARD_RSH`.",
            ),
            (
                "UCX_NET_DEVICES FI_TCP_IFACE FI_VERBS_IFACE",
                "MPI launchers with `launch_options.interface`: that interface, for UCX and \
                 libfabric.",
            ),
        ],
    },
    VariableGroup {
        title: "Hang detection variables",
        introduction: "A job with several ranks or GPUs gets these, so that a [hang \
             report](../hangs.md#nccl-and-the-flight-recorder) includes the state of its \
             libraries. A value that the job sets takes precedence.",
        rows: &[
            ("NCCL_RAS_ADDR", "A loopback address that is reserved for the attempt."),
            ("TORCH_FR_BUFFER_SIZE", "`2000`, unless `TORCH_NCCL_TRACE_BUFFER_SIZE` is set."),
            (
                "TORCH_FR_DUMP_TEMP_FILE TORCH_NCCL_DEBUG_INFO_TEMP_FILE",
                "The path prefix of flight recorder dumps, unless one of the two is set.",
            ),
            (
                "TORCH_NCCL_DEBUG_INFO_PIPE_FILE",
                "With `auto_resume`: the path prefix of the pipes that request a dump.",
            ),
            ("TORCH_NCCL_DUMP_ON_TIMEOUT", "`1`."),
        ],
    },
    VariableGroup {
        title: "Azure Batch AI variables",
        introduction: "These are set for scripts that were [written for Batch \
             AI](../coming-from-batch-ai.md#variables).",
        rows: &[
            (
                "AZ_BATCHAI_JOB_TEMP AZ_BATCHAI_JOB_TEMP_DIR",
                "`YARD_JOB_TEMP`, and its parent directory.",
            ),
            ("AZ_BATCHAI_SHARED_JOB_TEMP", "The same as `YARD_SHARED_TEMP`."),
            (
                "AZ_BATCHAI_MOUNT_ROOT",
                "The directory below which `yard import batchai` mounts the pool's volumes.",
            ),
            (
                "AZ_BATCHAI_JOB_MASTER_NODE_IP AZ_BATCHAI_MPI_MASTER_NODE",
                "The first entry of `YARD_HOSTS`.",
            ),
            ("AZ_BATCHAI_JOB_MOUNT_ROOT", "The same as `YARD_JOB_MOUNT_ROOT`."),
            (
                "AZ_BATCHAI_INPUT_<ID> AZ_BATCHAI_OUTPUT_<ID>",
                "The same as `YARD_INPUT_<ID>` and `YARD_OUTPUT_<ID>`.",
            ),
            ("AZ_BATCHAI_STDOUTERR_DIR", "The same as `YARD_LOG_DIR`."),
            ("AZ_BATCHAI_NUM_GPUS AZ_BATCHAI_NUM_GPUS_PER_NODE", "The same as `YARD_NUM_GPUS`."),
            ("AZ_BATCHAI_MPI_HOST_FILE", "The same as `YARD_HOSTFILE`."),
            ("AZ_BATCH_HOST_LIST", "The same as `YARD_HOSTS`, if the job has several nodes."),
            (
                "AZ_BATCHAI_TASK_INDEX",
                "With `torch` and `caffe2`, the rank. With `tensorflow`, the position in the \
                 host list.",
            ),
            (
                "AZ_BATCHAI_PS_HOSTS AZ_BATCHAI_WORKER_HOSTS",
                "With `tensorflow`, the addresses of the parameter servers and of the workers.",
            ),
            (
                "AZ_BATCHAI_PYTORCH_INIT_METHOD",
                "With `torch`, the rendezvous address as a `tcp://` URL.",
            ),
            (
                "AZ_BATCHAI_PYTORCH_BACKEND",
                "With `torch` and `torchrun`, the value of `launch_options.backend`.",
            ),
        ],
    },
];

/// The variables that `yard` reads, and those that the agent gives to an operator's scripts.
pub const CLI_AND_OPERATOR_VARIABLES: &[VariableGroup] = &[
    VariableGroup {
        title: "Variables that yard reads",
        introduction: "These configure the `yard` program. Flags take precedence over them.",
        rows: &[
            ("YARD_CONTEXT", "The [context](../configuration.md) to use."),
            (
                "YARD_ERROR_FORMAT",
                "With `json`, an error is one line on stderr: an object whose `yard_error` has \
                 `code`, `message`, `fix` and `problems`.",
            ),
            (
                "YARD_MESSAGE_FILE",
                "A file or pipe to which `yard` appends its own messages and errors, so that \
                 stderr has only a job's logs. Each line is an object with `yard_error`, or with \
                 `yard_message`, which has `level` (`info`, `note` or `warning`) and `text`.",
            ),
            ("YARD_ADDR", "Coordinator addresses that override the context's, as `HOST:PORT,...`."),
            (
                "YARD_CREDENTIAL YARD_CREDENTIAL_FILE",
                "The credential of a [service account](../operating/teams.md#service-accounts), \
                 or the path of its file. Either takes precedence over `YARD_CONTEXT`.",
            ),
            (
                "YARD_PORTAL_ASSETS",
                "For developers: the path of `portal/assets`. The portal then reads its style \
                 sheet and scripts from there for each request.",
            ),
            (
                "YARD_LOG",
                "The log filter of `coordinator run` and `agent run`, such as \
                 `yard_agent=debug,info`. The default is `info,openraft=warn`.",
            ),
            (
                "YARD_EXEC_SESSION YARD_PY_SPY_PATH",
                "Internal. The first marks the processes of `yard exec`, which stack sampling \
                 skips.",
            ),
            ("NO_COLOR", "Disables colored output."),
            (
                "HOME XDG_CONFIG_HOME XDG_DATA_HOME XDG_CACHE_HOME",
                "The locations of contexts, of `yard dev` data, and of the cache of file hashes \
                 for `--code`.",
            ),
            ("TERM", "The terminal type that `yard exec` passes to an interactive command."),
            (
                "VIRTUAL_ENV CONDA_PREFIX",
                "The active [virtual environment](../python.md#which-environment), which is added \
                 to a submitted job's `env`.",
            ),
        ],
    },
    VariableGroup {
        title: "Pool setup variables",
        introduction: "A pool's [setup script](../operating/setup.md) gets these variables.",
        rows: &[
            ("YARD_NODE_NAME YARD_POOL", "The names of the node and of its pool."),
            (
                "YARD_SETUP_RUN",
                "Identifies this run of the script, so that the agent can find its processes.",
            ),
        ],
    },
    VariableGroup {
        title: "Volume program variables",
        introduction: "The program that mounts a `custom` \
             [volume](../datasets.md#mount-programs) gets these variables.",
        rows: &[
            ("YARD_VOLUME_SOURCE", "The volume's source."),
            ("YARD_VOLUME_READ_ONLY", "`true` or `false`."),
            ("YARD_VOLUME_UID YARD_VOLUME_GID", "The user and group ids of the job's account."),
            ("YARD_VOLUME_OPTION_<name>", "The value of the volume option with that name."),
            (
                "YARD_VOLUME_SECRET_FILE",
                "A file with the volume's secret, if it has one. Only root can read it.",
            ),
        ],
    },
];

/// The value of `AZ_BATCHAI_MOUNT_ROOT`: the same path that Azure Batch AI used.
pub const BATCH_AI_MOUNT_ROOT: &str = "/mnt/batch/tasks/shared/LS_root/mounts";
