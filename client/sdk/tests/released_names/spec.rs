//! The names in `yard_common::spec` that published versions of the SDK re-export. This file has no
//! test function: it stops compiling if one of the names disappears.

mod root {
    use yard_sdk::spec::{
        Draft, Feature, Features, JobFields, JobSpec, Problem, Problems, Warning, array, batch,
        confidential, each, feature, gang, gpus, interpreter, job, metrics, nearest, placeholder,
        policy, problem, producer, python, reference_page, retry, run, scalar, schema, search,
        storage, text, time, tree, volume,
    };

    methods! {
        Draft: add_output, add_secret, take_rows, has_path, empty, read, read_script, warnings,
        warnings_with, set, set_text, set_words, jobs_before, each_file, text, names_isolation,
        set_rows, notes, set_array, has, validate, print_resolved
    }
    methods! {
        JobSpec: confidential, hide_confidential, from_yaml, from_json, from_fields, to_json,
        to_json_with_class, name, task_count, parameters, to_json_for_agents, with_alternative,
        has_parameters
    }
}

mod array {
    use yard_sdk::spec::array::{Array, Indices, ParamValues, Sweep};

    fields! { Array: indices, max_running, max_failures, each }
    methods! { Array: rows }
    methods! { Indices: ranges, count }
    variants! { ParamValues: List, Range }
    methods! { ParamValues: count, value }
    methods! { Sweep: params, count, task }
}

mod batch {
    use yard_sdk::spec::batch::Batch;

    fields! { Batch: items, output, workers, size, retries, timeout }
}

mod confidential {
    use yard_sdk::spec::confidential::{HIDDEN, is_confidential};
}

mod each {
    use yard_sdk::spec::each::{Each, Row};

    variants! { Each: File, Rows }
    methods! { Each: count, row }
    methods! { Row: params }
}

mod feature {
    use yard_sdk::spec::feature::{Feature, Features};

    variants! {
        Feature: Arrays, Sweeps, Dependencies, StartTimes, Preemption, Elastic, Roles, Spares,
        Alternatives, GpuShares, Mig, GpuViews, Topology, Preflight, Prepare, LaunchTorch,
        LaunchTorchrun, LaunchMpi, LaunchOverMpi, MpiKinds, LaunchTensorflow, LaunchJax,
        LaunchDeepspeed, LaunchAccelerate, LaunchCaffe, LaunchRay, LaunchCustom, Code, Packages,
        InheritEnv, Secrets, Images, Mounts, Inputs, Outputs, LogDirs, LogLimits, Checkpoints,
        StrictIsolation, TolerantIsolation, Stalls, Metrics, Searches, Batches, Notifications
    }
    methods! { Feature: ALL, name, find, of_launch, meanwhile }
    methods! { Features: NONE, all, with, without, has, list }
}

mod gang {
    use yard_sdk::spec::gang::{
        Alternative, GpuIds, GpuMemory, Gpus, Mig, NodeSelector, Nodes, RanksPerNode, Resources,
        Role, Visible, ranks_per_node,
    };

    fields! { Alternative: nodes, resources }
    variants! { GpuIds: Uuid, Index }
    methods! { GpuIds: ALL, as_str }
    fields! { GpuMemory: 0 }
    methods! { GpuMemory: ANY }
    fields! { Gpus: count, model, memory, visible, ids }
    methods! { Gpus: NONE }
    fields! { Mig: profile, count }
    fields! { NodeSelector: labels, exclude_nodes, only_nodes, within, prefer }
    methods! { NodeSelector: anywhere }
    methods! { Nodes: ONE, between, min, max, is_elastic }
    fields! { Resources: cpus, memory, gpus, mig, disk }
    methods! { Resources: defaults, gpu_request }
    fields! { Role: name, nodes, ranks_per_node, resources, command, decides }
    variants! { Visible: Node, Rank }
    methods! { Visible: ALL, as_str }
}

mod gpus {
    use yard_sdk::spec::gpus::{GpuIds, GpuMemory, Gpus, Model, Visible};

    methods! { Model: as_str }
}

mod interpreter {
    use yard_sdk::spec::interpreter::{Code, Interpreter, code, plain_text, with_file};

    fields! { Code: at, by }
    methods! { Interpreter: of, is_shell, is_python, name, extension, has_environment }
}

mod job {
    use yard_sdk::spec::job::JobFields;

    fields! {
        JobFields: version, name, workspace, experiment, labels, queue, pool, priority, time_limit,
        not_before, after, hold, preemptible, nodes, ranks_per_node, resources, exclusive, spot,
        place, spares, regrow_after, any_of, launch, launch_options, command, args, shell, roles,
        prepare, prepare_timeout, preflight, python, code, workdir, env, inherit_env, secrets,
        umask, limits, image, mounts, inputs, outputs, logs, metrics, tracker, checkpoint,
        isolation, retry, stop, stall, array, sweep, search, batch, notify
    }
    methods! { JobFields: is_array, container }
}

mod metrics {
    use yard_sdk::spec::metrics::{LogFormat, LogPattern, Metrics, Tracker};

    variants! { LogFormat: HuggingFace }
    methods! { LogFormat: ALL, as_str }
    methods! { LogPattern: as_str }
    fields! { Metrics: format, patterns, file, tensorboard, rank }
    variants! { Tracker: Wandb, Mlflow }
    methods! { Tracker: ALL, as_str }
}

mod placeholder {
    use yard_sdk::spec::placeholder::{
        ENVIRONMENT_ONLY, INPUT_PREFIX, OUTPUT_PREFIX, PARAM_PREFIX, PLACEHOLDERS, Piece, expand,
        pieces,
    };

    variants! { Piece: Text, Placeholder }
}

mod policy {
    use yard_sdk::spec::policy::{
        After, Checkpoint, CheckpointFormat, CheckpointMode, Isolation, IsolationClass, Notify,
        NotifyOn, Priority, Signal, SignalName, Stall, StepPattern, Stop, StopTo,
    };

    fields! { After: ok, any, failed, each }
    methods! { After: NONE, jobs }
    fields! {
        Checkpoint: dir, mode, signal, notice, every, max_grace, format, resume_flag, per_task
    }
    methods! { Checkpoint: notice_ms, needs_resume_support, needs_reports }
    variants! { CheckpointFormat: HuggingFace, Lightning, Pattern }
    variants! { CheckpointMode: Simple, Published }
    methods! { CheckpointMode: ALL, as_str }
    fields! { Isolation: class, lease }
    methods! { Isolation: DEFAULT }
    variants! { IsolationClass: Fenced, Strict, Tolerant }
    methods! { IsolationClass: ALL, as_str }
    fields! { Notify: on, webhook }
    variants! { NotifyOn: Started, Retried, Stalled, Succeeded, Failed, Cancelled, Ended }
    methods! { NotifyOn: ALL, as_str }
    methods! { Priority: NORMAL, get }
    fields! { Signal: 0 }
    variants! { SignalName: Hup, Int, Quit, Usr1, Usr2, Term }
    methods! { SignalName: ALL, as_str }
    fields! { Stall: warn, kill }
    methods! { Stall: DEFAULT }
    methods! { StepPattern: step_of, marker }
    fields! { Stop: signal, grace, to }
    methods! { Stop: DEFAULT }
    variants! { StopTo: Main, All }
    methods! { StopTo: ALL, as_str }
}

mod problem {
    use yard_sdk::spec::problem::{Problem, Problems, Warning, shown};

    fields! { Problem: code, at, field, value, message, nearest, fix }
    methods! { Problems: list, left_out, is_empty }
    fields! { Warning: at, field, message, fix }
}

mod producer {
    use yard_sdk::spec::producer::{
        Producer, ProducerJob, job_and_path, output_and_path, strip_best,
    };

    fields! { Producer: job, task, is_best }
    methods! { Producer: id }
    variants! { ProducerJob: Id, Recent, Name }
}

mod python {
    use yard_sdk::spec::python::{
        ExtraName, PackageFile, Python, PythonOptions, Requirement, parse_conda_file,
    };

    variants! { PackageFile: Requirements, Project, Lock, Conda }
    methods! { PackageFile: of }
    fields! { Python: file, extras, groups, preinstall, build_isolation }
    methods! { Python: format, options }
    fields! { PythonOptions: extras, groups, preinstall, no_build_isolation }
}

mod retry {
    use yard_sdk::spec::retry::{Backoff, Budget, Retry, RetryCause, RetryRule, RetryRules};

    fields! { Backoff: min, max }
    variants! { Budget: Unlimited, Times }
    fields! { Retry: infra, user, preempted, backoff, healthy, on }
    methods! { Retry: defaults, never }
    variants! {
        RetryCause: Exited, Signaled, GpuFault, OutOfMemory, TimedOut, Stalled, NodeLost, DiskFull,
        StartFailed, PrepareFailed, Lost
    }
    methods! { RetryCause: matches }
    fields! { RetryRule: cause, retries }
    methods! { RetryRules: rules, find }
}

mod run {
    use yard_sdk::spec::run::{
        Backend, Bind, Command, Image, InheritEnv, Launch, LaunchOptions, Limits, MpiKind, Pull,
        SecretAs, SecretRef,
    };

    variants! { Backend: Nccl, Gloo, Mpi, Tcp }
    methods! { Backend: ALL, as_str }
    variants! { Bind: None, Core, Socket, Numa }
    methods! { Bind: ALL, as_str }
    variants! { Command: Shell, Exec }
    fields! {
        Image: reference, login, docker_config, shm_size, pull, entrypoint, home, root, use_workdir
    }
    methods! { Image: new }
    variants! { InheritEnv: Names, All }
    methods! { InheritEnv: NONE }
    variants! {
        Launch: Plain, Mpi, Torch, Torchrun, Tensorflow, Jax, Horovod, Deepspeed, Accelerate,
        Chainer, Cntk, Caffe, Caffe2, Ray, Custom
    }
    methods! { Launch: ALL, as_str, options, is_per_gpu, is_over_mpi }
    fields! { LaunchOptions: mpi, bind, interface, backend, port }
    methods! { LaunchOptions: NONE }
    fields! { Limits: nofile, memlock, core, stack, pids }
    methods! { Limits: DEFAULT }
    variants! { MpiKind: Openmpi, Mpich, Intel }
    methods! { MpiKind: ALL, as_str }
    variants! { Pull: Missing, Always, Never }
    methods! { Pull: ALL, as_str }
    variants! { SecretAs: Env, File }
    methods! { SecretAs: ALL, as_str }
    fields! { SecretRef: secret, delivery }
}

mod scalar {
    use yard_sdk::spec::scalar::{Auto, Count, Limit};

    variants! { Auto: Auto, Fixed }
    methods! { Auto<u32>: fixed }
    methods! { Count<0, 1>: new, LEAST, get }
    variants! { Limit: Max, At }
}

mod search {
    use yard_sdk::spec::search::{
        Distribution, EarlyStop, Goal, Method, Parameter, Pass, Real, Search, Space,
    };

    variants! { Distribution: Choice, Range }
    fields! { Distribution::Range: low, high, is_log, is_integer }
    methods! { Distribution: grid_size }
    fields! { EarlyStop: min_steps, factor, pause }
    variants! { Goal: Min, Max }
    methods! { Goal: ALL, as_str }
    variants! { Method: Grid, Random, Tpe }
    methods! { Method: ALL, as_str }
    fields! { Parameter: name, variable, distribution }
    variants! { Pass: Env, Flags, Hydra }
    methods! { Pass: ALL, as_str }
    methods! { Real: get }
    fields! {
        Search: params, metric, goal, method, samples, seed, pass, early_stop, max_running,
        max_failures, max_gpu_hours, extends
    }
    methods! { Search: sampling, count, running_max, bytes }
    methods! { Space: grid_size }
}

mod storage {
    use yard_sdk::spec::storage::{
        Input, Logs, Mount, NfsExport, NfsOptions, NfsVersion, Output, OutputForm, Outputs,
    };

    fields! { Input: path, job, cache, optional }
    methods! { Input: producer }
    fields! { Logs: dir, max_per_rank, keep, mask_secrets }
    methods! { Logs: DEFAULT }
    fields! { Mount: name, nfs, path, sub, read_only, options }
    methods! { Mount: covers }
    fields! { NfsExport: server, path }
    fields! { NfsOptions: version, nconnect }
    methods! { NfsOptions: NONE }
    variants! { NfsVersion: V3, V4, V41, V42 }
    methods! { NfsVersion: ALL, as_str }
    variants! { Output: Default, Under, Path, Workdir }
    fields! { Output::Under: under, suffix }
    methods! { Output: is_stored }
    fields! { OutputForm: under, suffix, path }
    fields! { Outputs: 0 }
}

mod text {
    use yard_sdk::spec::text::{
        AbsPath, AnyPath, EnvName, EnvPattern, Ident, ImageRef, Interface, LabelKey, LabelValue,
        LocalPath, Name, NodeName, RelPath, Text, Umask, Word,
    };

    methods! { AbsPath: as_str }
    methods! { AnyPath: as_str }
    methods! { EnvName: as_str }
    methods! { EnvPattern: as_str }
    methods! { Ident: as_str, upper }
    methods! { ImageRef: as_str }
    methods! { Interface: as_str }
    methods! { LabelKey: as_str }
    methods! { LabelValue: as_str }
    methods! { LocalPath: as_str }
    methods! { Name: as_str }
    methods! { NodeName: as_str }
    methods! { RelPath: as_str }
    methods! { Text: as_str }
    methods! { Umask: DEFAULT, bits }
    methods! { Word: as_str }
}

mod time {
    use yard_sdk::spec::time::{DurationMs, NotBefore, format_rfc3339, read_rfc3339};

    methods! { DurationMs: new, ms }
    variants! { NotBefore: At, After }
}

mod tree {
    use yard_sdk::spec::tree::{At, Key, Node, Origin, Style, Value};

    fields! { At: line, column, origin }
    fields! { Key: text, at }
    fields! { Node: value, at }
    methods! { Node: empty_map, is_null, kind, shown, joined, get }
    variants! { Origin: File, Directive, Flag, Rows }
    variants! { Style: Plain, Quoted, Bare }
    variants! { Value: Scalar, List, Map }
}

mod volume {
    use yard_sdk::spec::volume::{PROGRAM, Volume, VolumeKind, VolumeText, bucket, kinds};

    fields! { Volume: kind, source, options, secret, read_only, public }
    methods! {
        Volume: read, read_stored, to_json, server, is_old, has_tuning_options, plain_options
    }
    variants! {
        VolumeKind: AzureBlob, AzureFiles, Beegfs, Cephfs, Custom, Gcs, Glusterfs, Local, Lustre,
        Nfs, Node, S3, Smb, Ssh, Tmpfs
    }
    methods! { VolumeKind: rules, ALL, as_str }
    methods! { VolumeText: as_str }
}

mod volume_bucket {
    use yard_sdk::spec::volume::bucket::{
        CACHE_TIME, CLIENT, PART_SIZE, READ_ONLY_CACHE_TIME_S, cache_time_s, is_bucket,
        is_tuning_option, part_size_mib,
    };
}

mod volume_kinds {
    use yard_sdk::spec::volume::kinds::{Abilities, Rules};

    fields! { Abilities: renames, appends, overwrites, locks, seen_after_s }
    fields! { Rules: abilities }
}
