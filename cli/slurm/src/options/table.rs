//! The options of `sbatch`, `srun` and `salloc`, in the notation of [`crate::syntax::getopt`].
//!
//! The messages here use Slurm's terms: a *task* is one process, which Trainyard calls a rank.

use crate::program::Program;

/// How an option is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Support {
    Supported,
    /// The option cannot change a job's result, so it is ignored. A warning gives this reason.
    Ignored(&'static str),
    /// The option is refused, with this hint.
    Refused(&'static str),
}

/// Options that are handled alike.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    pub(super) programs: &'static [Program],
    pub(super) support: Support,
    /// Declarations, separated by white space.
    pub(super) declarations: &'static str,
}

const ALL: &[Program] = &[Program::Sbatch, Program::Srun, Program::Salloc];
const SBATCH: &[Program] = &[Program::Sbatch];
const SRUN: &[Program] = &[Program::Srun];
const SALLOC: &[Program] = &[Program::Salloc];

const fn group(
    programs: &'static [Program],
    support: Support,
    declarations: &'static str,
) -> Group {
    Group { programs, support, declarations }
}

pub(super) const GROUPS: &[Group] = &[
    group(
        ALL,
        Support::Supported,
        "account|A= begin|b= chdir|D= clusters|cluster|M= comment= constraint|C= cpus-per-gpu= \
         cpus-per-task|c= dependency|d= distribution|m= exclude|x= exclusive=? gpu-bind= gpus|G= \
         gpus-per-node= gpus-per-task= gres= help|h hold|H job-name|J= mem= mem-per-cpu= \
         mem-per-gpu= mincpus= nice=? nodelist|w= nodes|N= ntasks|n= ntasks-per-gpu= \
         ntasks-per-node|tasks-per-node= overcommit|O partition|p= quiet|Q signal= time|t= usage \
         use-min-nodes verbose|v version|V wait-all-nodes=",
    ),
    group(
        SBATCH,
        Support::Supported,
        "array|a= auto-resume error|e= export= get-user-env=? ignore-pbs input|i= \
         kill-on-invalid-dep= no-requeue open-mode= output|o= parsable requeue test-only wait|W \
         wrap=",
    ),
    group(
        SRUN,
        Support::Supported,
        "container-entrypoint container-env= container-image= container-mount-home \
         container-mounts= container-remap-root container-workdir= container-writable \
         cpu-bind|cpu_bind= disable-status|X error|e= exact export= external-launcher \
         immediate|I=? input|i= jobid= kill-on-bad-exit|K=? label|l mpi= no-container-entrypoint \
         no-container-mount-home no-container-remap-root open-mode= output|o= overlap \
         preserve-env|E pty quit-on-interrupt relative|r= unbuffered|u wait|W= whole",
    ),
    group(SALLOC, Support::Supported, "bell immediate|I=? no-bell no-shell"),
    group(
        ALL,
        Support::Ignored("the partition and --nice set a job's priority"),
        "priority= qos|q=",
    ),
    group(ALL, Support::Ignored("usage is reported by workspace and by user"), "mcs-label= wckey="),
    group(
        ALL,
        Support::Ignored("no mail is sent; `yard events` and webhooks report jobs"),
        "mail-type= mail-user=",
    ),
    group(ALL, Support::Ignored("reservations apply automatically"), "reservation="),
    group(
        ALL,
        Support::Ignored("tasks are not placed by sockets, cores or threads"),
        "core-spec|S= cores-per-socket= extra-node-info|B= gres-flags= hint= mem-bind= \
         ntasks-per-core= ntasks-per-socket= sockets-per-node= thread-spec= threads-per-core=",
    ),
    group(
        ALL,
        Support::Ignored("it does not affect the choice of nodes"),
        "contiguous oversubscribe|s prefer= spread-job switches= time-min= tmp=",
    ),
    group(
        ALL,
        Support::Ignored("Trainyard has no such setting"),
        "acctg-freq= cpu-freq= delay-boot= gpu-freq= network= profile=",
    ),
    group(
        ALL,
        Support::Ignored("of the resource limits, only a raised stack size is propagated"),
        "propagate=?",
    ),
    group(SRUN, Support::Ignored("Trainyard has no such setting"), "accel-bind= slurmd-debug="),
    group(
        ALL,
        Support::Refused("remove the option"),
        "bb= bbf= cluster-constraint= deadline= gid= gpus-per-socket= licenses|L= reboot uid=",
    ),
    group(ALL, Support::Refused("a job that loses a node is restarted"), "no-kill|k=?"),
    group(ALL, Support::Refused("use --nodelist"), "nodefile|F="),
    group(ALL, Support::Refused("use `yard forward` or `yard ssh`"), "x11=?"),
    group(ALL, Support::Refused("use srun --container-image"), "container="),
    group(SBATCH, Support::Refused("use --export"), "batch= export-file="),
    group(
        &[Program::Sbatch, Program::Salloc],
        Support::Refused("pass it to srun instead"),
        "container-env= container-image= container-mount-home container-mounts= \
         container-workdir= container-writable no-container-mount-home",
    ),
    group(
        ALL,
        Support::Refused("each step has its own container, which is discarded afterwards"),
        "container-name= container-readonly container-save=",
    ),
    group(SRUN, Support::Refused(HETEROGENEOUS_HINT), "het-group|pack-group="),
    group(SRUN, Support::Refused("choose the program in a script, by SLURM_PROCID"), "multi-prog"),
    group(
        SRUN,
        Support::Refused("run those commands in the step itself"),
        "bcast=? epilog= prolog= resv-ports=? task-epilog= task-prolog=",
    ),
    group(SRUN, Support::Refused("use sbatch --test-only"), "test-only"),
];

/// The hint with which a heterogeneous job is refused.
pub(crate) const HETEROGENEOUS_HINT: &str =
    "heterogeneous jobs are not supported: use one job and give each srun its own --nodelist";

/// The environment variables that set options, as (name without its prefix, option). The prefix is
/// `SBATCH_`, `SALLOC_` or, for `srun`, `SLURM_`.
pub(super) const ENVIRONMENT_OPTIONS: &[(&str, &str)] = &[
    ("ACCOUNT", "account"),
    ("ARRAY_INX", "array"),
    ("CLUSTERS", "clusters"),
    ("CONSTRAINT", "constraint"),
    ("CPUS_PER_GPU", "cpus-per-gpu"),
    ("DISTRIBUTION", "distribution"),
    ("ERROR", "error"),
    ("EXCLUSIVE", "exclusive"),
    ("EXPORT", "export"),
    ("GPUS", "gpus"),
    ("GPUS_PER_NODE", "gpus-per-node"),
    ("GPUS_PER_TASK", "gpus-per-task"),
    ("GPU_BIND", "gpu-bind"),
    ("GRES", "gres"),
    ("INPUT", "input"),
    ("JOB_NAME", "job-name"),
    ("MEM_PER_CPU", "mem-per-cpu"),
    ("MEM_PER_GPU", "mem-per-gpu"),
    ("MEM_PER_NODE", "mem"),
    ("NO_REQUEUE", "no-requeue"),
    ("OPEN_MODE", "open-mode"),
    ("OUTPUT", "output"),
    ("OVERCOMMIT", "overcommit"),
    ("PARTITION", "partition"),
    ("QOS", "qos"),
    ("REQUEUE", "requeue"),
    ("RESERVATION", "reservation"),
    ("SIGNAL", "signal"),
    ("TIMELIMIT", "time"),
    ("WAIT", "wait"),
];

/// The environment variables that only `srun` reads, as (full name, option). If two set the same
/// option, the later entry wins.
pub(super) const SRUN_ENVIRONMENT_OPTIONS: &[(&str, &str)] = &[
    ("SLURM_EXACT", "exact"),
    ("SLURM_EXPORT_ENV", "export"),
    ("SRUN_EXPORT_ENV", "export"),
    ("SLURM_KILL_BAD_EXIT", "kill-on-bad-exit"),
    ("SLURM_LABELIO", "label"),
    ("SLURM_MPI_TYPE", "mpi"),
    ("SLURM_NNODES", "nodes"),
    ("SLURM_JOB_NUM_NODES", "nodes"),
    ("SLURM_NPROCS", "ntasks"),
    ("SLURM_NTASKS", "ntasks"),
    ("SLURM_NTASKS_PER_GPU", "ntasks-per-gpu"),
    ("SLURM_NTASKS_PER_NODE", "ntasks-per-node"),
    ("SLURM_OVERLAP", "overlap"),
    ("SLURM_UNBUFFEREDIO", "unbuffered"),
    ("SRUN_CPUS_PER_TASK", "cpus-per-task"),
];
