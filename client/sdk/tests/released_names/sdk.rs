//! Fails to compile if a released name of `yard_sdk` disappears. Other files list the names of the
//! crates that it re-exports.

mod root {
    use yard_sdk::{
        Cluster, ConnectOptions, Error, ErrorKind, Job, JobFields, JobSource, Notice, batchai,
        block_on, client, code, context, credential, draft, error, files, follow, hints, input,
        inspect, metrics, now_wall_ms, pages, present, retry, select, spec, submit, tasks, v1,
        wait,
    };

    fields! { Cluster: client }
    methods! {
        Cluster: connect, connect_with, with_client, workspace, remember_members, submit, job
    }
    fields! { ConnectOptions: context, address, on_notice, on_wait, job_list }
    methods! { Job: id, status, logs, wait, wait_for_success, why, cancel }
    variants! {
        Notice: Note, Warning, Uploading, FileDownloaded, DirectoryDownloaded, Missing,
        TasksIncomplete
    }
    fields! { Notice::Uploading: bytes, root }
    fields! { Notice::FileDownloaded: path, bytes }
    fields! { Notice::DirectoryDownloaded: path, report }
    fields! { Notice::TasksIncomplete: path, incomplete, tasks }

    async fn generic_methods(job: &Job) {
        let _ = job.download("", "").await;
    }
}

mod batchai {
    use yard_sdk::batchai::{Import, import};

    fields! { Import: commands, notes }
    methods! { Import: job_file, item }
}

mod code {
    use yard_sdk::code::{CodeBundle, Excluded, GeneratedFiles, scan, submit};

    fields! { CodeBundle: root, manifest, code, excluded, warnings }
    methods! { CodeBundle: summary, listing, value }
    fields! { Excluded: path, reason, tracked, partial }
}

mod context {
    use yard_sdk::context::{Context, Contexts, Environment, SelectedContext, check_name};

    fields! { Context: addresses, ca, identity }
    methods! { Context: load_identity, options }
    fields! { Contexts: current, contexts }
    methods! { Contexts: load, save, choose, add, remove, switch }
    fields! { Environment: home, config_home, data_home, context, address }
    methods! { Environment: of_process, folder }
    fields! { SelectedContext: name, context, addresses_only }
}

mod credential {
    use yard_sdk::credential::options;
}

mod draft {
    use yard_sdk::draft::{
        JobFields, JobSource, PreparedJob, ROWS_DIRECTORY, UncheckedJob, read, read_with,
    };

    fields! {
        JobFields: name, workspace, queue, pool, priority, time_limit, nodes, ranks_per_node, gpus,
        cpus, memory, launch, workdir, code, python, image, env, outputs, secret, hold
    }
    fields! {
        JobSource: file, words, set, array, each, rows_per_task, after, attach, fields, strict
    }
    fields! {
        PreparedJob: spec, resolved, file_name, submit_dir, warnings, code, generated, on_terminal,
        env_of_machine, unchecked
    }
    methods! { PreparedJob: text, named_workspace, in_workspace }
    methods! { UncheckedJob: hold_terminal, check, notes }

    fn generic_methods() {
        let _ = JobSource::file("");
        let _ = JobSource::command("").code("").output("").set("", "");
    }
}

mod error {
    use yard_sdk::error::{Error, ErrorKind, chain};

    fields! { Error: kind, code, message, fix, problems }
    variants! {
        ErrorKind: Invalid, NotFound, Unreachable, Denied, Refused, Local, Incomplete, JobFailed
    }

    fn generic_methods(kind: ErrorKind, cause: &std::io::Error) {
        let _ = Error::new(kind, "", "");
        let _ = Error::invalid("", "");
        let _ = Error::local(cause, "");
    }
}

mod files {
    use yard_sdk::files::{CODE, FileScope, Place, RemoteFiles, TaskFiles, download, is_directory};

    fields! { FileScope: attempt, node, workspace }
    variants! { Place: Job, Volume }
    fields! { Place::Job: job, path }
    fields! { Place::Volume: name, path }
    methods! { Place: read, read_all, is_whole_job, name, find, tasks }
    methods! { RemoteFiles<'_>: locate, place, note_other_versions }
    fields! { TaskFiles: index, is_alone, files }
}

mod files_download {
    use yard_sdk::files::download::{Summary, get, outputs};

    fields! { Summary: files, bytes, missing }
}

mod follow {
    use yard_sdk::follow::{LogFollower, QUIET, SAVING, TaskStatus, last_run, next_attempt, watch};

    methods! { LogFollower: new, next }
    fields! { TaskStatus: run, applied_index }
}

mod hints {
    use yard_sdk::hints::{add, edit_command};
}

mod input {
    use yard_sdk::input::{TOO_LARGE_FIX, read, text};
}

mod inspect {
    use yard_sdk::inspect::{
        attempts, details, outputs, runs_of, side, state, task_runs, warnings,
    };
}

mod metrics {
    use yard_sdk::metrics::{MetricReader, latest, latest_or_warn};

    fields! { MetricReader: warnings }
    methods! { MetricReader: new, next_page, is_finished }
}

mod pages {
    use yard_sdk::pages::{Rows, all_pages};

    fields! { Rows<()>: rows, now }
}

mod retry {
    use yard_sdk::retry::{Retried, Retry, retry};

    fields! { Retried: response, of, summary }
    fields! { Retry: job, failed, after, code, trials }
}

mod select {
    use yard_sdk::select::{JobRef, SelectedJob, Selector, parse, parse_all, resolve, resolve_one};

    variants! { JobRef: Id, Recent, Name }
    fields! { SelectedJob: job, tasks }
    methods! { SelectedJob: whole, only_task }
    fields! { Selector: job, tasks, is_best }
}

mod submit {
    use yard_sdk::submit::{check_python, prepare, report_warnings, scan, send, send_request};
}

mod tasks {
    use yard_sdk::tasks::{Task, selected};

    fields! { Task: index, attempt, state }
}

mod wait {
    use yard_sdk::wait::until_ended;
}
