//! Released names of `yard_client`.

mod root {
    use yard_client::{
        Client, ClientError, Exec, FileBytes, FileWriter, Forward, INVALID_ARGUMENT, Inputs,
        LogItem, LoggedIn, Logs, NOT_FOUND, Options, Refusal, Roster, UNAUTHENTICATED,
        UNIMPLEMENTED, Upload, UploadInputs, Visit, VisitOver, Watch, WatchItem, WriteError, login,
        login_at_any, new_request_id,
    };

    methods! {
        Client: submit, job, jobs, tasks, attempts, explain, list_files, cancel, hold, release,
        requeue, suspend, resume, remove_job, outputs, adjust, nodes, node, drain, undrain,
        check_node, confirm_dead, remove_node, join_token, machines, machine, remove_machine,
        check_pool, checkpoint, samples, metrics, latest_metrics, audit, usage_report,
        experiment_summaries, queues, queue, create_queue, set_queue, set_queue_capacity_order,
        set_queue_policy, scheduling, set_scheduler, set_share, create_reservation,
        remove_reservation, remove_queue, pools, pool, create_pool, set_pool, set_pool_setup,
        configure_pool, remove_pool, workspaces, workspace, create_workspace, remove_workspace,
        references, set_limit, settings, set_setting, set_secret, secrets, remove_secret, images,
        remove_image, set_registry_login, registry_logins, volumes, create_volume, set_volume,
        file_servers, remove_volume, who_am_i, users, user, add_user, set_user, disable_user,
        revoke, session_token, sign_in, set_sso, login_token, create_credential, renew_certificate,
        add_service, service_token, services, remove_service, status, member_token, add_member,
        remove_member, decommission_member, replication_status, transfer_leader, raise_level,
        save_backup, save_snapshot, setup_log, pull_image, watch_jobs, events, read_file, logs,
        connect, replace_identity, learnt, prefer_leader, upload, exec, forward, write_files
    }
    variants! {
        ClientError: NoAddress, Address, Tls, Unreachable, Distrusted, TimedOut, Denied, Refused,
        Problems, Token, Identity, Incomplete
    }
    fields! { ClientError::Problems: message, problems }
    methods! { FileBytes: on_wait, next }
    methods! { FileWriter: make_directory, write }
    methods! { Inputs<yard_sdk::v1::ExecInput>: write, end, resize }
    methods! { Inputs<yard_sdk::v1::ForwardInput>: write, end }
    variants! { LogItem: Head, Chunk, Gap, End }
    fields! { LoggedIn: identity, name }
    methods! { Logs: on_wait, without_retries, next }
    fields! { Options: addresses, identity, patience, try_timeout, on_wait, members_index, life }
    methods! { Options: new }
    fields! { Refusal: status, code, message }
    fields! { Roster: index, addresses, life }
    fields! { Upload: missing }
    methods! { Upload: inputs, finish }
    methods! { UploadInputs: send }
    methods! { Visit<(), ()>: inputs }
    methods! { Exec: next }
    methods! { Forward: next }
    methods! { Watch: next }
    variants! { WatchItem: Event, Progress, Compacted }
    fields! { WatchItem::Compacted: first_index }
    variants! { WriteError: Client, Source }
}
