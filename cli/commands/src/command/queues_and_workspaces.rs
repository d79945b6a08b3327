//! `yard queue` and `yard workspace`: list, show, create, change and remove queues and workspaces.

use super::{quotas, scheduling};
use crate::args::{QueueAndQuotaArgs, QueueArgs, QueueCommand, QuotaArgs, WorkspaceCommand};
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use yard_common::spec::time::DurationMs;
use yard_present::output::{Format, Listing};
use yard_present::view;
use yard_proto::v1;
use yard_proto::v1::limit_scope::What as QuotaScope;
use yard_sdk::pages::Rows;

/// Prints the only row of `listing` as an object. In table output, `extra_text` follows the row.
pub(super) fn print_single_row(
    session: &Session,
    listing: Listing,
    extra_text: &str,
) -> Result<(), Failure> {
    let text = listing.render(Format::Table) + extra_text;
    let kind = listing.kind;
    let row = listing.rows.into_iter().next().unwrap_or_default();
    session.print_row(kind, &row, &text)
}

/// Runs a subcommand of `yard queue`, and returns the exit code.
pub(crate) async fn queue(session: &Session, command: &QueueCommand) -> Result<u8, Failure> {
    match command {
        QueueCommand::Ls => {
            let Rows { rows: queues, .. } = fetch_all_pages(|page| async move {
                let request = v1::ListQueuesRequest { page: Some(page) };
                let response = session.client.queues(request).await?;
                Ok((response.queues, response.page))
            })
            .await?;
            session.print_list(&view::admin::queue_listing(&queues))?;
        }
        QueueCommand::Show { queue } => {
            let details = get_queue(session, queue).await?;
            let detail_lines = view::queue::detail_lines(&details);
            print_single_row(session, view::admin::queue_listing(&[details]), &detail_lines)?;
        }
        QueueCommand::Create(args) => create_queue(session, args).await?,
        QueueCommand::Set(args) => set_queue(session, args).await?,
        QueueCommand::Rm { queue } => {
            let request = v1::RemoveQueueRequest { queue: queue.clone(), ..Default::default() };
            session.client.remove_queue(request).await?;
            print_message(&format!("queue {queue} removed"));
        }
    }
    Ok(0)
}

/// Creates a queue. The cluster gives it the default rules, which the flags then change.
async fn create_queue(session: &Session, all_args: &QueueAndQuotaArgs) -> Result<(), Failure> {
    check_quota_flags(all_args)?;
    let args = &all_args.queue;
    let settings = apply_queue_flags(default_queue_settings(), args)?;
    // The queue accepts no jobs until it has its access list.
    let has_access_list = args.rules.allow_users.is_some() || args.rules.allow_workspaces.is_some();
    let accepts = settings.accepts && !has_access_list;
    let request = v1::CreateQueueRequest {
        queue: args.queue.clone(),
        settings: Some(v1::QueueSettings { accepts, ..settings.clone() }),
        ..v1::CreateQueueRequest::default()
    };
    session.client.create_queue(request).await?;
    let configure = async {
        scheduling::set_rules(session, args).await?;
        scheduling::set_policy(session, args).await?;
        update_queue_quota(session, &v1::Queue::default(), all_args).await
    };
    if let Err(failure) = configure.await {
        // Undo the creation, so that no queue remains without the requested restrictions.
        let request = v1::RemoveQueueRequest { queue: args.queue.clone(), ..Default::default() };
        session.client.remove_queue(request).await?;
        return Err(failure);
    }
    if accepts != settings.accepts {
        let queue = args.queue.clone();
        let request = v1::SetQueueRequest { queue, settings: Some(settings), ..Default::default() };
        session.client.set_queue(request).await?;
    }
    set_capacity_preference(session, args).await?;
    print_message(&format!("queue {} created", args.queue));
    Ok(())
}

async fn set_queue(session: &Session, all_args: &QueueAndQuotaArgs) -> Result<(), Failure> {
    let args = &all_args.queue;
    if all_args.each_user {
        check_per_user_flags(args)?;
    }
    check_quota_flags(all_args)?;
    let queue = get_queue(session, &args.queue).await?;
    let current_settings = queue.settings.clone().unwrap_or_default();
    let settings = apply_queue_flags(current_settings.clone(), args)?;
    // The rules go first, so that nothing changes in a cluster that does not support them.
    scheduling::set_rules(session, args).await?;
    scheduling::set_policy(session, args).await?;
    let skips_settings = settings == current_settings && quotas::has_quota_flag(&all_args.quotas);
    if !skips_settings {
        let queue = args.queue.clone();
        let request = v1::SetQueueRequest { queue, settings: Some(settings), ..Default::default() };
        session.client.set_queue(request).await?;
    }
    set_capacity_preference(session, args).await?;
    update_queue_quota(session, &queue, all_args).await?;
    print_message(&format!("queue {} updated", args.queue));
    if let Some(limit) = args.rules.prepare_max
        && let Some(note) = view::queue::prepare_limit_note(&queue, limit)
    {
        print_message(&format!("note: {note}"));
    }
    if args.job_priority_max.is_some() || args.time_limit_max.is_some() {
        let request = v1::GetQueueRequest { queue: args.queue.clone() };
        let response = session.client.queue(request).await?;
        let priority_warning = args.job_priority_max.and(view::queue::priority_warning(&response));
        let time_limit_warning =
            args.time_limit_max.as_ref().and(view::queue::time_limit_warning(&response));
        scheduling::print_warnings(priority_warning.into_iter().chain(time_limit_warning));
    }
    Ok(())
}

/// Applies the quota flags to the quota of the whole `queue`, or to its per-user quota.
async fn update_queue_quota(
    session: &Session,
    queue: &v1::Queue,
    args: &QueueAndQuotaArgs,
) -> Result<(), Failure> {
    let name = args.queue.queue.clone();
    if args.each_user {
        let scope = QuotaScope::EachOwnerInQueue(name);
        quotas::update_quota(session, scope, queue.limit_each_owner, &args.quotas).await
    } else {
        quotas::update_quota(session, QuotaScope::Queue(name), queue.limit, &args.quotas).await
    }
}

/// Rejects an invalid quota, and `--each-user` without a quota.
fn check_quota_flags(args: &QueueAndQuotaArgs) -> Result<(), Failure> {
    if args.each_user && !quotas::has_quota_flag(&args.quotas) {
        let fix = "add --gpus-max, --tasks-max, --jobs-max or --job-bytes-max";
        return Err(Failure::usage("--each-user needs a quota", fix));
    }
    quotas::check_quota_flags(&args.quotas)
}

/// For `yard queue set --each-user`, rejects flags that would change the whole queue.
fn check_per_user_flags(args: &QueueArgs) -> Result<(), Failure> {
    let QueueArgs {
        queue,
        priority,
        pools,
        accepts,
        starts,
        job_priority_max,
        time_limit_default,
        time_limit_max,
        prefer,
        policy,
        rules: _,
    } = args;
    let flags = [
        ("--priority", priority.is_some()),
        ("--pools", pools.is_some()),
        ("--accepts", accepts.is_some()),
        ("--starts", starts.is_some()),
        ("--job-priority-max", job_priority_max.is_some()),
        ("--time-limit-default", time_limit_default.is_some()),
        ("--time-limit-max", time_limit_max.is_some()),
        ("--prefer", prefer.is_some()),
        ("--preemptible", policy.preemptible.is_some()),
        ("a scheduling flag", scheduling::policy_from_flags(args).is_some()),
        ("a rule flag", scheduling::rules_from_flags(args).is_some()),
    ];
    if let Some((flag, _)) = flags.iter().find(|(_, is_given)| *is_given) {
        return Err(Failure::usage(
            format!("--each-user applies only to quotas, and {flag} changes the whole queue"),
            format!("to change all of {queue}, use a separate command without --each-user"),
        ));
    }
    Ok(())
}

/// Runs a subcommand of `yard workspace`, and returns the exit code.
pub(crate) async fn workspace(
    session: &Session,
    command: &WorkspaceCommand,
) -> Result<u8, Failure> {
    match command {
        WorkspaceCommand::Ls => {
            let Rows { rows: workspaces, .. } = fetch_all_pages(|page| async move {
                let request = v1::ListWorkspacesRequest { page: Some(page) };
                let response = session.client.workspaces(request).await?;
                Ok((response.workspaces, response.page))
            })
            .await?;
            session.print_list(&view::admin::workspace_listing(&workspaces))?;
        }
        WorkspaceCommand::Show { workspace } => {
            let workspace = session.workspace(workspace.as_deref()).await?;
            let details = get_workspace(session, &workspace).await?;
            let lines = view::quota::Quotas::of_workspace(&details).lines_with_usage()
                + &view::guarantee::lines(&details);
            print_single_row(session, view::admin::workspace_listing(&[details]), &lines)?;
        }
        WorkspaceCommand::Create { workspace, quotas: quota_args } => {
            create_workspace(session, workspace, quota_args).await?;
            print_message(&format!(
                "workspace {workspace} created; to add a member: yard user add NAME --workspace \
                 {workspace} --role user"
            ));
            let users = super::users::list_users(&session.client).await.unwrap_or_default();
            if let Some(note) = view::access::cluster_wide_access_note(workspace, &users) {
                print_message(&format!("note: {note}"));
            }
        }
        WorkspaceCommand::Set { workspace, quotas: quota_args } => {
            let current_quota = get_workspace(session, workspace).await?.limit;
            let scope = QuotaScope::Workspace(workspace.clone());
            quotas::update_quota(session, scope, current_quota, quota_args).await?;
            print_message(&format!("workspace {workspace} updated"));
        }
        WorkspaceCommand::Rm { workspace } => {
            let name = workspace.clone();
            let request = v1::RemoveWorkspaceRequest { workspace: name, ..Default::default() };
            session.client.remove_workspace(request).await?;
            print_message(&format!("workspace {workspace} removed"));
        }
    }
    Ok(0)
}

async fn create_workspace(
    session: &Session,
    name: &str,
    quota_args: &QuotaArgs,
) -> Result<(), Failure> {
    quotas::check_quota_flags(quota_args)?;
    let request = v1::CreateWorkspaceRequest { workspace: name.into(), ..Default::default() };
    session.client.create_workspace(request).await?;
    let scope = QuotaScope::Workspace(name.into());
    let result = quotas::update_quota(session, scope, None, quota_args).await;
    if result.is_err() {
        // Undo the creation, so that no workspace remains without the requested quota.
        let request = v1::RemoveWorkspaceRequest { workspace: name.into(), ..Default::default() };
        session.client.remove_workspace(request).await?;
    }
    result
}

/// Applies `--prefer`, if it is given: whether the queue's jobs use spot or dedicated pools first.
async fn set_capacity_preference(session: &Session, args: &QueueArgs) -> Result<(), Failure> {
    let order = match args.prefer.as_deref() {
        None => return Ok(()),
        Some("spot") => v1::CapacityOrder::SpotFirst,
        Some(_) => v1::CapacityOrder::DedicatedFirst,
    };
    let queue = args.queue.clone();
    let order = order.into();
    let request = v1::SetQueueCapacityOrderRequest { queue, order, ..Default::default() };
    session.client.set_queue_capacity_order(request).await.map_err(|error| {
        let mut failure = Failure::from(error);
        failure.message.insert_str(0, "the queue was saved without --prefer: ");
        failure
    })?;
    Ok(())
}

async fn get_workspace(session: &Session, name: &str) -> Result<v1::Workspace, Failure> {
    let request = v1::GetWorkspaceRequest { workspace: name.to_string() };
    Ok(session.client.workspace(request).await?.workspace.unwrap_or_default())
}

async fn get_queue(session: &Session, name: &str) -> Result<v1::Queue, Failure> {
    let response = session.client.queue(v1::GetQueueRequest { queue: name.to_string() }).await?;
    Ok(response.queue.unwrap_or_default())
}

/// Returns the settings of a new queue: it accepts and starts jobs, and has no limits.
fn default_queue_settings() -> v1::QueueSettings {
    v1::QueueSettings {
        accepts: true,
        starts: true,
        job_priority_max: yard_common::limits::PRIORITY_ABS_MAX,
        ..v1::QueueSettings::default()
    }
}

/// Returns the `current` settings with the given flags applied.
fn apply_queue_flags(
    current: v1::QueueSettings,
    args: &QueueArgs,
) -> Result<v1::QueueSettings, Failure> {
    let pools = match &args.pools {
        None => current.pools,
        Some(pools) if pools.iter().any(|pool| pool == "any") => Vec::new(),
        Some(pools) => pools.clone(),
    };
    let time_limit_default_flag = &args.time_limit_default;
    let time_limit_max_flag = &args.time_limit_max;
    Ok(v1::QueueSettings {
        priority: args.priority.unwrap_or(current.priority),
        pools,
        accepts: args.accepts.unwrap_or(current.accepts),
        starts: args.starts.unwrap_or(current.starts),
        job_priority_max: args.job_priority_max.unwrap_or(current.job_priority_max),
        time_limit_default_ms: apply_time_limit_flag(
            time_limit_default_flag.as_deref(),
            current.time_limit_default_ms,
        )?,
        time_limit_max_ms: apply_time_limit_flag(
            time_limit_max_flag.as_deref(),
            current.time_limit_max_ms,
        )?,
        preemptible: args.policy.preemptible.unwrap_or(current.preemptible),
    })
}

/// Returns the time limit in milliseconds after applying a flag: the flag's duration, no limit for
/// `none`, or `current_ms` if the flag is absent.
fn apply_time_limit_flag(
    flag_value: Option<&str>,
    current_ms: Option<u64>,
) -> Result<Option<u64>, Failure> {
    match flag_value {
        None => Ok(current_ms),
        Some("none" | "unlimited") => Ok(None),
        Some(flag_value) => match flag_value.parse::<DurationMs>() {
            Ok(limit) => Ok(Some(limit.ms())),
            Err(error) => Err(Failure::usage(
                format!("{flag_value:?}: {error}"),
                "give a duration such as 2d, or none",
            )),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use crate::failure::exit;
    use clap::Parser;

    fn parse_queue_args(line: &str) -> QueueArgs {
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        match cli.command {
            Command::Queue(QueueCommand::Set(args) | QueueCommand::Create(args)) => args.queue,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_the_given_rules_are_sent() {
        let rules_of = |line| scheduling::rules_from_flags(&parse_queue_args(line));
        assert_eq!(rules_of("yard queue set gpu --preemption true"), None);
        let expected = v1::QueueRules {
            stop_max: Some(v1::DurationLimit { limit_ms: None }),
            allowed_users: Some(v1::AccessList::default()),
            ..Default::default()
        };
        let line = "yard queue create gpu --stop-max unlimited --allow-users=";
        assert_eq!(rules_of(line), Some(expected));
    }

    #[test]
    fn the_maximum_priority_can_be_a_name() {
        let args = parse_queue_args("yard queue set gpu --job-priority-max high");
        assert_eq!(args.job_priority_max, Some(500));
    }

    #[test]
    fn omitted_flags_keep_the_current_settings() {
        let current = v1::QueueSettings {
            priority: 3,
            pools: vec!["a100".into()],
            time_limit_max_ms: Some(5),
            ..default_queue_settings()
        };
        let no_flags = parse_queue_args("yard queue set gpu");
        assert_eq!(apply_queue_flags(current.clone(), &no_flags).unwrap(), current);
        let three_flags =
            parse_queue_args("yard queue set gpu --starts false --pools a,b --time-limit-max none");
        let updated_settings = apply_queue_flags(current.clone(), &three_flags).unwrap();
        assert_eq!(
            (updated_settings.starts, updated_settings.accepts, updated_settings.priority),
            (false, true, 3)
        );
        assert_eq!((updated_settings.pools.len(), updated_settings.time_limit_max_ms), (2, None));
        let any_pool =
            apply_queue_flags(current.clone(), &parse_queue_args("yard queue set gpu --pools any"));
        assert!(any_pool.unwrap().pools.is_empty());
        let invalid_duration = parse_queue_args("yard queue create gpu --time-limit-default soon");
        assert_eq!(
            apply_queue_flags(current, &invalid_duration).unwrap_err().exit_code,
            exit::USAGE
        );
    }

    #[test]
    fn each_user_rejects_the_preemptible_flag() {
        let args = parse_queue_args("yard queue set q --each-user --gpus-max 4 --preemptible true");
        let failure = check_per_user_flags(&args).unwrap_err();
        assert!(failure.message.contains("--preemptible changes"), "{}", failure.message);
    }
}
