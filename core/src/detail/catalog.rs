//! One constructor for each [`Detail`] of the feature levels below `VERIFIED_RESULTS`. The list is
//! closed: a new rejection needs no key. Each entry has a `key`, which coordinators hash at those
//! levels, and a `message` for users. Reword a `message` freely. Never change a `key`, or the
//! values that callers pass for its placeholders: a replayed log must give the same hash.
//!
//! Keys that read like prose are the messages of version 0.2.0, frozen with their wording and their
//! parameter names. `released_keys.txt` records the function name and key of every entry, so those
//! names are frozen too.
//!
//! The variant of `Rejection` that carries a detail puts a prefix before its message (see
//! `core/src/command/message.rs`). Most prefixes end with a colon. Two begin a sentence that the
//! message completes: "job 7 is" for `WrongState`, and "this operation requires" for `NotAllowed`.

use super::{Detail, KeyPart};
use yard_common::format_duration;

/// Defines one function per entry. The key and the message are format strings over its parameters.
///
/// The parameters of the entries in `durations` are milliseconds. A key has them as plain numbers,
/// and a message has them with units, such as `2d`.
macro_rules! catalog {
    (
        durations {$(
            $duration_entry:ident($($ms:ident),*)
                key $duration_key:literal message $duration_message:literal;
        )*}
        $($name:ident($($parameter:ident),*) key $key:literal message $message:literal;)*
    ) => {
        $(pub(crate) fn $duration_entry($($ms: u64),*) -> Detail {
            let key = format!($duration_key);
            $(let $ms = format_duration($ms);)*
            Detail::new(format_args!("{key}"), format_args!($duration_message))
        })*

        $(pub(crate) fn $name($($parameter: impl KeyPart),*) -> Detail {
            Detail::new(format_args!($key), format_args!($message))
        })*

        /// The name and key of every entry.
        #[cfg(test)]
        pub(super) const KEYS: &[(&str, &str)] =
            &[$((stringify!($duration_entry), $duration_key),)* $((stringify!($name), $key)),*];
    };
}

catalog! {
    durations {
        // Shares its key with `out_of_range`, which released coordinators use for durations too.
        duration_out_of_range(value, min, max)
            key "{value} is outside {min} to {max}"
            message "{value} is out of range; use a duration from {min} to {max}";
        duration_too_long(ms, max)
            key "{ms} ms; at most {max}"
            message "{ms} is too long; the maximum is {max}";
        setup_timeout_out_of_range(ms, min, max)
            key "{ms} ms; {min} to {max}"
            message "{ms} is out of range; use a timeout from {min} to {max}";
        time_limit_too_long(limit_ms, allowed_ms)
            key "{limit_ms} ms; the queue allows {allowed_ms} ms"
            message "{limit_ms} exceeds the queue's maximum of {allowed_ms}; lower it or use \
                     another queue";
        time_limit_required(allowed_ms)
            key "missing; the queue needs one of at most {allowed_ms} ms"
            message "the queue requires a time limit of at most {allowed_ms}; set `time_limit`";
    }

    // Limits and formats that apply to any field.
    out_of_range(value, min, max)
        key "{value} is outside {min} to {max}"
        message "{value} is out of range; use a value from {min} to {max}";
    too_long(len, max)
        key "{len} bytes; at most {max}"
        message "the value is {len} bytes long; shorten it to at most {max} bytes";
    text_too_long(max)
        key "more than {max} bytes"
        message "the text is too long; shorten it to at most {max} bytes";
    entry_too_long(max)
        key "a text of more than {max} bytes"
        message "an entry is too long; the maximum is {max} bytes";
    too_many(count, max)
        key "{count}; at most {max}"
        message "{count} entries are too many; the maximum is {max}";
    invalid_name(max)
        key "not a legal name: 1 to {max} of a-z, 0-9, - and single _, the first of them a letter \
             or a digit"
        message "not a valid name; use 1 to {max} lowercase letters, digits, '-' and single '_', \
                 starting with a letter or digit";
    // Names may not contain underscores until the cluster reaches feature level 1. That level is
    // called `NODE_FAULTS`, after another of its changes.
    invalid_plain_name(max)
        key "not a legal name: 1 to {max} of a-z, 0-9 and -, the first of them no -"
        message "not a valid name; use 1 to {max} lowercase letters, digits and '-', starting \
                 with a letter or digit.";

    // Permissions. The message follows "this operation requires".
    needs_leader()
        key "the leader"
        message "the leading coordinator";
    needs_token()
        key "a token"
        message "a token";
    needs_provider()
        key "needs_provider"
        message "the certificate of a provider service; see `yard service add`";
    needs_user()
        key "a user"
        message "a user account";
    needs_agent(node)
        key "the agent of node {node}"
        message "the agent of node {node}";
    needs_agent_or_operator(node)
        key "the agent of node {node}, or the role Operator in the cluster"
        message "the role Operator in the cluster, or the node's own agent; ask an admin for the \
                 role";
    needs_cluster_role(role)
        key "the role {role} in the cluster"
        message "the role {role} in the cluster; ask an admin for the role";
    // `workspace` is the workspace's id, and `name` is its name.
    needs_workspace_role(role, workspace, name)
        key "the role {role} in workspace {workspace}"
        message "the role {role} in {name}; ask an admin for the role";
    needs_owner_or_operator(job)
        key "the owner of job {job}, or the role Operator in its workspace"
        message "the owner of job {job}, or the role Operator in its workspace";
    needs_owner_or_admin(job)
        key "the owner of job {job}, or the role Admin in its workspace"
        message "the owner of job {job}, or the role Admin in its workspace";

    // Users, tokens and secrets.
    invalid_user_name(max)
        key "not a legal name of a user: 1 to {max} of a-z, 0-9, -, ., @ and single _, the first \
             of them a letter or a digit"
        message "not a valid user name; use 1 to {max} lowercase letters, digits, '-', '.', '@' \
                 and single '_', starting with a letter or digit";
    invalid_login(max)
        key "not a legal login: 1 to {max} of letters, digits, _, -, ., @, + and \\, the first of \
             them a letter or _"
        message "not a valid Unix login; use 1 to {max} letters, digits, '_', '-', '.', '@', '+' \
                 and '\\', starting with a letter or '_'";
    // The stricter rule for logins, which applies until the cluster reaches feature level 1.
    invalid_plain_login()
        key "not a legal login: 1 to 32 of a-z, 0-9, _ and -, the first of them a-z or _"
        message "not a valid Unix login; use 1 to 32 lowercase letters, digits, '_' and '-', \
                 starting with a letter or '_'";
    root_login()
        key "root runs no jobs; name another login"
        message "jobs cannot run as root; use another Unix login";
    duplicate_role()
        key "two roles in one place; name the higher one"
        message "a user can have only one role per workspace and one in the cluster; give only \
                 the higher role";
    // A user has asked to revoke their own certificates. The message follows "user NAME is".
    revokes_self()
        key "who asks; let another admin do it, who can then invite you anew. If there is none: \
             yard user add NAME --role admin, yard user invite NAME, and log in as that one"
        message "your own user, so you would be locked out; ask another admin to revoke and \
                 invite you again. If there is no other admin, run `yard user add NAME --role \
                 admin` and `yard user invite NAME`, then log in as that user";
    last_admin()
        key "the last admin of the cluster; make another one first"
        message "the last admin of the cluster; give another user the admin role first";
    invalid_registry_host()
        key "this is no host of a registry"
        message "not a valid registry host; use a host name such as nvcr.io";
    secret_used_by_pool(pool)
        key "a volume of {pool} needs it"
        message "a volume of {pool} needs it; remove the volume from the pool first";
    too_many_users()
        key "users"
        message "the cluster has the maximum number of users; reuse an existing user";
    too_many_tokens()
        key "unused tokens"
        message "the cluster has the maximum number of unused tokens; wait until some are used or \
                 expire";
    too_many_revocations()
        key "revoked certificates"
        message "the cluster has the maximum number of revoked certificates; wait until some \
                 expire";
    too_many_secrets()
        key "secrets"
        message "the cluster has the maximum number of secrets; delete one first";
    too_many_personal_secrets()
        key "too_many_personal_secrets"
        message "you have the maximum number of personal secrets; delete one first";

    // The cluster and its coordinators.
    not_initialized()
        key "not initialised yet"
        message "not initialized yet; try again in a moment";
    already_initialized()
        key "initialised already"
        message "already initialized";
    incarnation_not_newer(incarnation, current)
        key "{incarnation}; this life is {current} already"
        message "{incarnation} is not newer than the cluster's incarnation {current}; check the \
                 system clock";
    // `next` is the next allocation id. Each incarnation has its own range of ids, and `next` is
    // already past the start of the range of `incarnation`.
    incarnation_behind_allocations(incarnation, next)
        key "{incarnation}; allocation {next} belongs to a later one"
        message "{incarnation} is older than allocation {next}; check the system clock";
    // Here and in `level_unsupported`, `have` is the cluster's current feature level.
    level_not_higher(have)
        key "at feature level {have} already; levels only rise"
        message "already at feature level {have}; the level can only be raised";
    level_unconfirmed(level)
        key "not known to understand feature level {level}"
        message "not confirmed to support feature level {level}; run `yard cluster raise-level` \
                 again";
    level_unsupported(level_max, have)
        key "{level_max}; the cluster is at {have}"
        message "this version supports feature levels up to {level_max}, but the cluster is at \
                 level {have}; install a newer version";
    address_taken(id)
        key "member {id} has it; if that one is gone for good, remove it first"
        message "coordinator {id} already uses this address; if that coordinator is permanently \
                 gone, remove it first";
    too_many_members()
        key "members"
        message "the cluster has the maximum number of coordinators; remove one first";
    member_ids_exhausted()
        key "numbers of members"
        message "the cluster has used all coordinator ids";
    last_voter()
        key "the last voting member; add another one first"
        message "the last voting coordinator; add another one first";
    still_member()
        key "part of the cluster"
        message "still part of the cluster; remove it first";

    // Workspaces, pools, queues and volumes.
    too_many_workspaces()
        key "workspaces"
        message "the cluster has the maximum number of workspaces; remove one first";
    too_many_pools()
        key "pools"
        message "the cluster has the maximum number of pools; remove one first";
    too_many_queues()
        key "queues"
        message "the cluster has the maximum number of queues; remove one first";
    too_many_settings()
        key "settings"
        message "the cluster has the maximum number of settings; remove one first";
    too_many_volumes()
        key "volumes"
        message "the cluster has the maximum number of volumes; remove one first";
    default_is_permanent()
        key "what is called default stays"
        message "the cluster always keeps the workspace, pool and queue named 'default'";
    // `holds` counts the workspace's other objects: its experiments, volumes and secrets.
    workspace_not_empty(jobs, holds)
        key "{jobs} jobs, and {holds} experiments, volumes and secrets are in it"
        message "the workspace is not empty (jobs: {jobs}; experiments, volumes and secrets: \
                 {holds}); remove them first";
    pool_not_empty(nodes)
        key "{nodes} nodes are in it"
        message "the pool is not empty (nodes: {nodes}); remove its nodes first";
    // `user` names the object that uses the pool, such as a queue.
    pool_referenced(user)
        key "{user} names it"
        message "{user} refers to this pool; change or remove that first";
    queue_not_empty(jobs)
        key "{jobs} jobs are in it, ended ones included"
        message "the queue is not empty (jobs, including finished ones: {jobs}); remove them with \
                 `yard rm` or wait until they expire";
    duplicate_pool()
        key "names a pool twice"
        message "a pool is listed twice; list each pool once";
    volume_used_by_pool(pool)
        key "all jobs of {pool} have it"
        message "{pool} mounts it for all jobs; remove it from the pool first";
    no_such_secret(workspace, name)
        key "{workspace} has no secret {name}; set it first"
        message "{workspace} has no secret {name}; create it with `yard secret set --workspace`";
    no_such_volume(workspace, volume)
        key "{workspace} has no volume {volume}"
        message "{workspace} has no volume {volume}; create it with `yard mount create`";
    mounts_overlap(path, other)
        key "{path} lies in {other}; mount beside it"
        message "{path} overlaps {other}; use mount paths that do not contain each other";
    path_too_long(max)
        key "a path of more than {max} bytes"
        message "a path is too long; the maximum is {max} bytes";
    invalid_mount_path(path)
        key "{path} is no absolute path of a mount, such as /share"
        message "{path} is not a normalized absolute path; use a path such as /share";
    paths_unsorted()
        key "sorted, each once"
        message "paths must be sorted and unique";
    // `image` is `host`, the keyword for running without an image.
    image_is_host(image)
        key "{image}: this is no image; '' takes it away"
        message "{image} is not an image; use '' to remove the pool's image";
    // `key` and `message` are those of the error from parsing `image`.
    invalid_image(image, key, message)
        key "{image}: {key}"
        message "{image}: {message}";
    preload_of_file(image)
        key "{image}: files are read as the user of a job; name a registry"
        message "{image} is a file, which only a job's user can read; preload an image from a \
                 registry";
    image_path_relative(image)
        key "{image}: write an absolute path"
        message "{image} is a relative path; use an absolute path";
    too_many_images(count, max)
        key "{count} images; at most {max}"
        message "{count} images are too many; the maximum is {max}";
    invalid_setup_command()
        key "a text for bash, without a zero byte"
        message "the command must be a non-empty bash script without NUL bytes";
    variables_unsorted()
        key "sorted by name, each once"
        message "variables must be sorted by name and unique";
    invalid_variable_name(name)
        key "{name} is no name of a variable"
        message "{name} is not a valid variable name; use letters, digits and '_', not starting \
                 with a digit";
    reserved_variable_name(name)
        key "{name}: names that begin with YARD_ are Trainyard's own"
        message "{name}: names that start with YARD_ are reserved; use another name";
    invalid_variable_value(name, max)
        key "{name}: at most {max} bytes, and no zero byte"
        message "{name}: name and value must fit in {max} bytes and contain no NUL byte";

    // Nodes.
    node_state(state)
        key "{state}"
        message "{state}, which does not allow this operation; check the node with `yard node ls`";
    too_many_nodes()
        key "nodes"
        message "the cluster has the maximum number of nodes; remove one first";
    devices_reordered()
        key "devices keep their positions until the machine boots again; report a bad one as not \
             healthy"
        message "the order of GPUs cannot change until the node reboots; report a failed GPU as \
                 unhealthy";
    in_maintenance()
        key "in maintenance: its silence means nothing"
        message "in maintenance, so missed heartbeats are ignored";
    maintenance_not_over()
        key "in maintenance: its ranks count on time that is not over"
        message "in maintenance, and cannot be marked Lost until the maintenance window ends";
    // A node has announced its shutdown, and allows no time to stop its jobs first.
    zero_shutdown_time()
        key "0 ms; how long it may take to stop"
        message "the time to stop jobs must be more than 0s";
    not_drained()
        key "neither drained nor cordoned"
        message "neither drained nor cordoned";
    node_alive()
        key "Up: it renews its lease; drain it, or switch it off first"
        message "Up and still renews its lease; drain it, or power it off first";
    // `held` is the number of the node's assignments.
    node_busy(held)
        key "it holds {held} assignments; drain it, or confirm that it is dead"
        message "the node still has work assigned (assignments: {held}); drain it, or run `yard \
                 node confirm-dead` if it is powered off";
    node_accepts_jobs()
        key "taking work; drain it first"
        message "still accepting jobs; drain it first";
    duplicate_gpu()
        key "one UUID twice"
        message "two GPUs have the same UUID";
    invalid_labels(max)
        key "at most {max}, sorted, each key once"
        message "a node can have at most {max} labels, sorted by key and with unique keys";
    invalid_cpus(milli)
        key "{milli} thousandths of a CPU"
        message "{milli} millicores is not a valid CPU capacity; check the agent's configuration";
    invalid_capacity()
        key "more than a machine can have"
        message "the memory or disk capacity exceeds the supported maximum; check the agent's \
                 configuration";
    no_such_gpu(node, gpu)
        key "{node} has no GPU {gpu}"
        message "{node} has no GPU {gpu}; list its GPUs with `yard node show {node}`";
    too_many_drained_gpus()
        key "GPUs that are held back"
        message "the node has the maximum number of drained GPUs; drain the whole node instead";
    conditions_unsorted()
        key "sorted, each once for the machine and each device"
        message "health conditions must be sorted, and unique per node and GPU";
    condition_of_unknown_gpu()
        key "of a device that is not there"
        message "a health condition refers to a GPU that the node does not have";
    invalid_capabilities(max)
        key "at most {max}, sorted, each name once"
        message "a node can report at most {max} capabilities, sorted by name and unique";
    invalid_capability(name, max)
        key "{name}: a name, and texts of at most {max} bytes"
        message "capability {name} needs a non-empty name and fields of at most {max} bytes";
    report_too_large()
        key "ranges of one report"
        message "the agent's report has too many task ranges";

    // Jobs.
    job_finished(state)
        key "{state}"
        message "{state}; this operation needs a job that has not finished";
    job_unfinished(state)
        key "{state}"
        message "{state}; cancel it or wait until it finishes";
    missing_request_id()
        key "a submit carries a request id"
        message "a submission needs a request id";
    not_an_array()
        key "the job is no array"
        message "the job is not an array, so this setting does not apply";
    tasks_out_of_range(tasks, all)
        key "{tasks} is not within {all}"
        message "{tasks} is not within the job's task indices {all}";
    not_held()
        key "not held"
        message "not held, so there is nothing to release";
    not_suspended()
        key "not suspended"
        message "not suspended, so there is nothing to resume";
    job_has_dependents()
        key "a job waits for it"
        message "another job depends on it; wait until that job finishes, or cancel it";
    indices_in_use(waiter)
        key "job {waiter} waits for it index by index; keep its indices"
        message "job {waiter} depends on its tasks by index; keep the same task indices";
    job_started(state)
        key "{state}, and parts of it have started"
        message "{state} and has already started, so it cannot be replaced; submit a new job";
    workspace_fixed()
        key "a job stays in its workspace"
        message "a job cannot move to another workspace; submit a new job there";
    // `lowest` is the absolute value of the minimum priority.
    priority_out_of_range(priority, lowest, max)
        key "{priority} is outside -{lowest} to {max}"
        message "{priority} is out of range; the queue allows -{lowest} to {max}";
    zero_time_limit()
        key "0 leaves no time; leave it out"
        message "the time limit must be more than 0; omit it for no limit";
    labels_unsorted()
        key "not sorted by key"
        message "labels must be sorted by key";
    // "Needs" are the capabilities that a job requires.
    needs_unsorted()
        key "not sorted, each once"
        message "required capabilities must be sorted and unique";
    duplicate_dependency()
        key "names a job twice"
        message "a job is listed twice; list each dependency once";
    indices_differ(other)
        key "job {other} has other indices than this one"
        message "job {other} has different task indices; both arrays need the same indices";
    // A job's role, or "group" in keys, is a group of its nodes. It is unrelated to a user's role.
    no_such_role()
        key "there is no such group"
        message "the job has no such role";
    too_many_jobs()
        key "jobs of the cluster"
        message "the cluster has the maximum number of jobs; remove finished jobs with `yard rm`, \
                 or try again later";
    too_many_experiments()
        key "experiments"
        message "the cluster has the maximum number of experiments; use an existing one";
    too_many_dependents()
        key "jobs that wait for one job"
        message "too many jobs depend on the same job; submit them as an array";
    too_many_index_dependents()
        key "arrays that wait for one array by index"
        message "too many arrays depend on the same array by index; depend on the whole job \
                 instead";
    // A quota on unfinished jobs is reached. Until the cluster reaches the feature level
    // `USER_QUOTAS`, this entry is used instead of the four `job_*quota*` entries below.
    unfinished_jobs()
        key "jobs that have not ended"
        message "too many unfinished jobs; wait until some finish, or ask an operator to raise \
                 the quota";
    // `kind` and `name` identify the queue, workspace or user that has the quota. For the queue
    // `gpu`, `kind` is "queue" and `name` is "gpu".
    job_quota(kind, name)
        key "jobs of {kind} {name} that have not ended (an operator can raise it: yard {kind} set \
             {name} --jobs-max)"
        message "{kind} {name} has the maximum number of unfinished jobs; wait until some finish, \
                 or ask an operator to raise the quota: yard {kind} set {name} --jobs-max";
    job_bytes_quota(kind, name, size)
        key "bytes of jobs of {kind} {name} that have not ended, and of those that they wait for \
             ({size}; an operator can raise it: yard {kind} set {name} --job-bytes-max)"
        message "{kind} {name} has a quota of {size} for the job files of unfinished jobs and \
                 their dependencies; wait until some finish, or ask an operator to raise the \
                 quota: yard {kind} set {name} --job-bytes-max";
    job_quota_per_user(kind, name)
        key "jobs of each user in {kind} {name} that have not ended (an operator can raise it: \
             yard {kind} set {name} --each-user --jobs-max)"
        message "in {kind} {name}, you have the maximum number of unfinished jobs; wait until \
                 some finish, or ask an operator to raise the quota: yard {kind} set {name} \
                 --each-user --jobs-max";
    job_bytes_quota_per_user(kind, name, size)
        key "bytes of jobs of each user in {kind} {name} that have not ended, and of those that \
             they wait for ({size}; an operator can raise it: yard {kind} set {name} --each-user \
             --job-bytes-max)"
        message "in {kind} {name}, you have a quota of {size} for the job files of unfinished \
                 jobs and their dependencies; wait until some finish, or ask an operator to \
                 raise the quota: yard {kind} set {name} --each-user --job-bytes-max";

    // The scheduler's plans.
    plan_too_large(count)
        key "{count} in one plan"
        message "{count} placements are too many for one plan";
    // `key` and `message` describe why the node cannot take the task.
    node_does_not_fit(node, key, message)
        key "node {node}: {key}"
        message "node {node} {message}";
    resource_quota(resource)
        key "{resource}"
        message "the placement would exceed the quota on {resource}";
    invalid_stop_cause()
        key "a plan stops for Preempted or Resized only"
        message "a plan can stop attempts only as Preempted or Resized";
    job_not_startable()
        key "its job or queue starts nothing now"
        message "the job is blocked, or its queue is not starting jobs";
    array_throttled()
        key "as many tasks of the array run as may"
        message "the array already runs its maximum number of tasks";
    // In a pool with writable volumes, an attempt ends only once its writes to them are saved, so
    // no further task may be chained after it.
    pool_forbids_chains()
        key "each task of its pool ends when its volumes have all: none waits behind it"
        message "tasks cannot be chained in a pool with writable volumes";
    usage_overflow()
        key "memory or disk that one user holds, in bytes"
        message "the total memory or disk of the user's jobs would overflow";
    first_node_missing()
        key "the first node does not exist"
        message "the first node does not exist";
    node_missing()
        key "a node does not exist"
        message "one of the nodes does not exist";
    mixed_pools()
        key "the nodes of a gang are of one pool"
        message "all nodes of a gang must be in the same pool";
    invalid_chain()
        key "ranges of a chain rise, are not empty, and hold few tasks"
        message "a chain's task ranges must be ascending, non-empty and within the chain size \
                 limit";
    // `run` is a range of consecutive task indices, all of which are in `state`.
    task_not_queued(run, state)
        key "task {run} is {state}"
        message "task {run} is {state}, not Queued";
    no_such_tasks(range)
        key "no such tasks: {range}"
        message "the job has no tasks {range}";
    no_tasks()
        key "a placement has at least one task"
        message "a placement needs at least one task";
    job_forbids_chains()
        key "only tasks of one node, not strict, form a chain"
        message "only single-node tasks without strict isolation can be chained";
    gang_too_large()
        key "more nodes than a gang may have"
        message "the placement exceeds the maximum gang size";
    // A share is an assignment: the part of a placement on one node. A role ("group" in keys) is a
    // set of the job's nodes, as in `no_such_role`.
    shares_unsorted()
        key "shares come group by group"
        message "shares must be sorted by role";
    duplicate_node()
        key "the machines of a group are different"
        message "a role cannot use the same node twice";
    wrong_node_count(role, count)
        key "group {role} has {count} nodes"
        message "role {role} cannot run on {count} nodes";
    no_nodes()
        key "a placement has at least one node"
        message "a placement needs at least one node";
    nodes_not_wanted()
        key "the attempt has no use for these nodes"
        message "the attempt does not need these nodes";

    // Services, single sign-on, managed pools, machines and searches.
    too_many_services()
        key "too_many_services"
        message "the cluster has the maximum number of services; remove one first";
    not_a_network(entry)
        key "not_a_network {entry}"
        message "{entry} is neither an IP address nor a network such as 10.1.0.0/16";
    needs_portal()
        key "needs_portal"
        message "the certificate of the portal service";
    needs_same_user()
        key "needs_same_user"
        message "the certificate of the same user";
    needs_owner_of_secrets()
        key "needs_owner_of_secrets"
        message "the job's owner, because the job would get their personal secrets";
    needs_mapped_group()
        key "needs_mapped_group"
        message "a group that the portal's configuration maps to a role; ask an admin";
    sso_cluster_admin()
        key "sso_cluster_admin"
        message "groups cannot grant the cluster's admin role; name a workspace";
    sso_not_linked(name)
        key "sso_not_linked {name}"
        message "not linked to this account of the identity provider; if it is the same person, \
                 an admin runs `yard user sso {name}`, and sends them the link that it prints";
    sso_subject_taken(name)
        key "sso_subject_taken {name}"
        message "already linked to this account of the identity provider; to link the account to \
                 another user, an admin first runs `yard user sso {name} --off`";
    // A user's roles come from single sign-on, so they cannot be set by hand. The message follows
    // "user NAME is".
    sso_roles(name)
        key "sso_roles {name}"
        message "given roles by the identity provider's groups; to set them here, first run \
                 `yard user sso {name}`";
    // The limit is on a user's unredeemed session tokens for the portal, one per sign-in link.
    too_many_sessions()
        key "too_many_sessions"
        message "you have too many unused sign-in links; they expire after five minutes";
    // The message follows "service NAME is".
    not_a_user()
        key "not_a_user"
        message "not a user: it has no roles and cannot be disabled; remove it with `yard service \
                 rm`";
    service_used_by_pool(pool)
        key "service_used_by_pool {pool}"
        message "pool {pool} gets its machines from it; remove the pool, or give it another \
                 provider with `yard pool set {pool} --provider NAME`";
    no_unknown_vm(name)
        key "no_unknown_vm {name}"
        message "the provider has reported no unknown VM {name}; `yard service ls` lists them";
    foreign_vm(name)
        key "foreign_vm {name}"
        message "the VM {name} has this cluster's tag, but the cluster generates no such name and \
                 so did not create it; delete the VM, or remove its tag, with the cloud's tools";
    // `old` and `new` are cloud accounts. The message follows "service NAME is".
    account_differs(old, new)
        key "account_differs {old} {new}"
        message "responsible for machines in {old}, but this instance manages {new} and would \
                 create them all again; run it with the previous account, or remove the machines \
                 first";
    needs_provider_of(machine)
        key "needs_provider_of {machine}"
        message "the certificate of the provider of machine {machine}";
    no_such_pool(name)
        key "no_such_pool {name}"
        message "there is no pool {name}; create it with `yard pool create`";
    no_shape()
        key "no_shape"
        message "a managed pool needs at least one shape; give one with --shape";
    above_max(value, max)
        key "above_max {value} {max}"
        message "{value} is more than the pool's maximum of {max} machines; lower it, or raise \
                 --max";
    listed_twice(name)
        key "listed_twice {name}"
        message "{name} is listed twice; list it once";
    invalid_identifier(text)
        key "invalid_identifier {text}"
        message "{text} is not valid; use a non-empty name without control characters, spaces at \
                 its ends, or a leading '-'";
    invalid_machine_name(name)
        key "invalid_machine_name {name}"
        message "{name} is not a valid machine name; use at most 63 lowercase letters, digits and \
                 '-', starting with a letter";
    pool_has_own_nodes(nodes)
        key "pool_has_own_nodes {nodes}"
        message "it has nodes that were installed by hand (nodes: {nodes}); remove them first, or \
                 create a new pool for the provider";
    pool_has_machines(count, pool)
        key "pool_has_machines {count} {pool}"
        message "it still has machines (machines: {count}); delete them with `yard pool scale \
                 {pool} 0 --wait`";
    pool_is_managed(pool)
        key "pool_is_managed {pool}"
        message "managed, so only its provider adds nodes; run `yard pool scale {pool} N`, or \
                 invite the node to another pool";
    too_many_machines(pool)
        key "too_many_machines {pool}"
        message "pool {pool} or the cluster has the maximum number of machines";
    node_is_managed(node)
        key "node_is_managed {node}"
        message "a VM of a managed pool, which would keep running; delete both with `yard machine \
                 rm {node}`";
    machine_not_joined()
        key "machine_not_joined"
        message "not a node yet; wait until it has joined, or delete it";
    machine_not_draining()
        key "machine_not_draining"
        message "not draining";
    machine_draining(machine)
        key "machine_draining {machine}"
        message "already draining; cancel that with `yard node undrain {machine}`";
    machine_deleting()
        key "machine_deleting"
        message "deleted or being deleted, which cannot be undone";
    machine_not_deleting(machine)
        key "machine_not_deleting {machine}"
        message "not being deleted; run `yard machine rm {machine} --force` first";
    machine_alive()
        key "machine_alive"
        message "still running, since its node sends heartbeats; delete the VM first";
    budget_needs_provider()
        key "budget_needs_provider"
        message "not a managed pool, so its nodes have no cost; only managed pools have budgets";
    machine_busy()
        key "machine_busy"
        message "it runs jobs";
    machine_not_drained(machine)
        key "machine_not_drained {machine}"
        message "it may hold jobs or the only copy of their results; drain it with `yard machine \
                 rm {machine}`, or add --force to lose them";
    search_differs(job)
        key "search_differs {job}"
        message "job {job} must be a finished search with the same parameter names, metric, goal, \
                 rank_by and early_stop";

    // Scheduling policies.
    warning_after_stop()
        key "warning_after_stop"
        message "the warning must come before the stop; lower --idle-gpu-warn";
    reservation_too_late()
        key "reservation_too_late"
        message "a reservation must start within 400 days";
    reservation_exists(name)
        key "reservation_exists {name}"
        message "reservation {name} exists; choose another with --name";
    too_many_reservations()
        key "too_many_reservations"
        message "the cluster has the maximum number of reservations; remove one first";
    // `wanted` is the requested amount, and `found` the available one.
    too_few_to_reserve(wanted, found)
        key "too_few_to_reserve {wanted} {found}"
        message "{wanted} requested, but the pool has {found} that are healthy, match and are \
                 not reserved in that period; request fewer, or another period or pool";
    no_reservation(name)
        key "no_reservation {name}"
        message "there is no reservation {name}; see `yard reservation ls`";
    // A reservation blocks a placement, or the removal of a pool or workspace.
    reserved(name)
        key "reserved {name}"
        message "reservation {name} uses it; see `yard reservation ls`";
    // The message follows "this operation requires".
    queue_access_denied(queue)
        key "queue_access_denied {queue}"
        message "a user or workspace in the access list of queue {queue}; see `yard queue show \
                 {queue}`, or use another queue";
    fractional_gpus_forbidden(queue)
        key "fractional_gpus_forbidden {queue}"
        message "queue {queue} does not allow fractions of a GPU; request whole GPUs, or use \
                 another queue";
    held_by_operator()
        key "held_by_operator"
        message "held by an operator; only an operator can release or change it";
    suspended_by_operator()
        key "suspended_by_operator"
        message "suspended by an operator; only an operator can resume or change it";
    lowered_by_operator(field)
        key "lowered_by_operator {field}"
        message "limited by an operator, who lowered its {field}; only an operator can raise \
                 that, or change the job's resources";
    delays_promised_job()
        key "delays_promised_job"
        message "a longer limit would delay a job that is waiting for these resources; an \
                 operator can extend it with `yard set --force`";
    too_many_gpu_models()
        key "too_many_gpu_models"
        message "guarantees and quotas already name the maximum number of GPU models; remove \
                 those of one model first";
    occurrences_overlap()
        key "occurrences_overlap"
        message "each occurrence must end before the next one starts; use a shorter --for";
    occurrence_lacks_nodes(number, other)
        key "occurrence_lacks_nodes {number} {other}"
        message "occurrence {number} overlaps reservation {other}, and the pool has too few \
                 nodes for both; request fewer, or another period or pool";
}
