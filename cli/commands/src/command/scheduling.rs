//! The commands for queue policies, fair share, reservations and scheduler settings.

use super::local_time;
use crate::args::{FairShareCommand, QueueArgs, ReservationCommand, ReserveArgs, SchedulerCommand};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_present::view::scheduling as view;
use yard_proto::v1;

/// Fetches the scheduler settings, the fair shares and the reservations.
async fn fetch_scheduling_config(session: &Session) -> Result<v1::GetSchedulingResponse, Failure> {
    Ok(session.client.scheduling(v1::GetSchedulingRequest {}).await?)
}

pub(super) fn print_warnings(warnings: impl IntoIterator<Item = String>) {
    warnings.into_iter().for_each(|text| print_message(&format!("warning: {text}")));
}

/// The queue policy that the scheduling flags of `queue create` or `queue set` specify; `None` if
/// no such flag is given.
pub(super) fn policy_from_flags(queue_args: &QueueArgs) -> Option<v1::QueuePolicy> {
    let args = &queue_args.policy;
    let backfill = match args.backfill.as_deref() {
        None => v1::Backfill::Unspecified,
        Some("off") => v1::Backfill::Off,
        Some("shortest-first") => v1::Backfill::ShortestFirst,
        Some(_) => v1::Backfill::Easy,
    };
    let policy = v1::QueuePolicy {
        backfill: backfill.into(),
        backfill_depth: args.backfill_depth,
        fair_share: args.fair_share,
        aging_ms: args.aging,
        preemption: args.preemption,
        min_run_ms: args.min_run,
        idle_gpu_below_percent: args.idle_gpu_below,
        idle_gpu_warn_ms: args.idle_gpu_warn,
        idle_gpu_stop_ms: args.idle_gpu_stop,
        auto_resume: args.auto_resume,
    };
    Some(policy).filter(|policy| *policy != v1::QueuePolicy::default())
}

/// Sets the policy of a queue, if any scheduling flag is given.
pub(super) async fn set_policy(session: &Session, queue_args: &QueueArgs) -> Result<(), Failure> {
    let Some(policy) = policy_from_flags(queue_args) else { return Ok(()) };
    let request = v1::SetQueuePolicyRequest {
        queue: queue_args.queue.clone(),
        policy: Some(policy),
        ..Default::default()
    };
    session.client.set_queue_policy(request).await?;
    Ok(())
}

/// The queue rules that the flags of `queue create` or `queue set` specify; `None` if no such flag
/// is given.
pub(super) fn rules_from_flags(queue_args: &QueueArgs) -> Option<v1::QueueRules> {
    let args = &queue_args.rules;
    let forced_preemption = match args.force_preemptible.as_deref() {
        None => v1::ForcedPreemption::Unspecified,
        Some("beyond-guarantee") => v1::ForcedPreemption::BeyondGuarantee,
        Some("always") => v1::ForcedPreemption::Always,
        Some(_) => v1::ForcedPreemption::Never,
    };
    let access_list = |names: &[String]| v1::AccessList {
        names: names.iter().filter(|name| !name.is_empty()).cloned().collect(),
        hidden: 0,
    };
    let rules = v1::QueueRules {
        stop_max: args.stop_max,
        prepare_max: args.prepare_max,
        keep_default: args.keep_default,
        force_preemptible: forced_preemption.into(),
        restrict_owners: args.restrict_owners,
        charge_largest_share: args.charge_largest_share,
        fractional_gpus: args.fractional_gpus,
        allowed_workspaces: args.allow_workspaces.as_deref().map(access_list),
        allowed_users: args.allow_users.as_deref().map(access_list),
    };
    Some(rules).filter(|rules| *rules != v1::QueueRules::default())
}

/// Sets the rules of a queue, if any flag for them is given. Coordinators that do not support queue
/// rules refuse the call.
pub(super) async fn set_rules(session: &Session, queue_args: &QueueArgs) -> Result<(), Failure> {
    let Some(rules) = rules_from_flags(queue_args) else { return Ok(()) };
    let request = v1::SetQueueRulesRequest {
        queue: queue_args.queue.clone(),
        rules: Some(rules),
        ..Default::default()
    };
    session.client.call(request).await?;
    Ok(())
}

/// Runs a subcommand of `yard share`, which manages fair share.
pub(super) async fn fair_share(
    session: &Session,
    command: &FairShareCommand,
) -> Result<u8, Failure> {
    if let FairShareCommand::Set { workspace, weight, gpus, gpu_model, cpus } = command {
        let mut gpu_parts = gpus.map(|gpus| u64::from(gpus) * u64::from(WHOLE_GPU_PARTS));
        // With a GPU model, the GPUs are a guarantee for that model only. `take` then leaves
        // `gpu_parts` empty, so that the second request does not change the general GPU guarantee.
        if let Some(gpu_model) = gpu_model {
            let request = v1::SetModelGuaranteeRequest {
                workspace: workspace.clone(),
                gpu_model: gpu_model.clone(),
                gpu_parts: gpu_parts.take().unwrap_or(0),
                ..Default::default()
            };
            super::quotas::note_resolved_model(gpu_model, &session.client.call(request).await?);
        }
        if weight.is_some() || gpu_parts.is_some() || cpus.is_some() {
            let request = v1::SetShareRequest {
                workspace: workspace.clone(),
                weight: *weight,
                guaranteed_gpu_parts: gpu_parts,
                guaranteed_cpu_milli: cpus.map(|cpus| u64::from(cpus) * 1_000),
                ..Default::default()
            };
            session.client.set_share(request).await?;
        }
        print_message(&format!("share of workspace {workspace} updated"));
    }
    let scheduling = fetch_scheduling_config(session).await?;
    if let FairShareCommand::Ls = command {
        session.print_list(&view::fair_share_listing(&scheduling.shares))?;
        let is_truncated = scheduling.more;
        print_warnings(is_truncated.then(|| "the list of users is truncated".into()));
    }
    print_warnings(scheduling.warnings);
    Ok(0)
}

/// Runs `yard reserve`, which creates a reservation.
pub(super) async fn reserve(session: &Session, args: &ReserveArgs) -> Result<u8, Failure> {
    let now = jiff::ZonedDateTime::now();
    let start = local_time::resolve("--from", args.from, &now)?;
    let name = args
        .name
        .clone()
        .unwrap_or_else(|| format!("{:.40}-{}", args.workspace, start.strftime("%m%d-%H%M")));
    let start_wall_ms = local_time::to_wall_ms(&start);
    let duration_ms = args.length.ms();
    let request = v1::CreateReservationRequest {
        name: name.clone(),
        workspace: args.workspace.clone(),
        pool: args.pool.clone().unwrap_or_default(),
        labels: args.label.clone(),
        nodes: args.nodes,
        // 0 starts the reservation immediately, whatever this machine's clock shows.
        from_wall_ms: if start == now { 0 } else { start_wall_ms },
        for_ms: duration_ms,
        ..Default::default()
    };
    match args.weekly {
        None | Some(1) => session.client.create_reservation(request).await?,
        Some(week_count) => {
            // The error message of `weekly_repeats` already includes the fix.
            let no_fix = "";
            let later_from_wall_ms =
                yard_sdk::local_time::weekly_repeats(start_wall_ms, week_count - 1)
                    .map_err(|problem| Failure::usage(format!("--weekly: {problem}"), no_fix))?;
            let request = v1::CreateRecurringReservationRequest {
                first: Some(request),
                later_from_wall_ms,
                ..Default::default()
            };
            session.client.call(request).await?
        }
    };
    let v1::GetSchedulingResponse { mut reservations, warnings, .. } =
        fetch_scheduling_config(session).await?;
    reservations.retain(|reservation| reservation.name == name);
    let listing = view::reservation_listing(&reservations, local_time::format_wall_ms);
    let text_below_table = "";
    super::queues_and_workspaces::print_single_row(session, listing, text_below_table)?;
    print_warnings(reservations.iter().flat_map(view::reservation_warnings));
    // The cluster-wide warnings name any guarantee for which the reservation leaves too few GPUs.
    print_warnings(warnings);
    Ok(0)
}

/// Runs a subcommand of `yard reservation`.
pub(super) async fn reservation(
    session: &Session,
    command: &ReservationCommand,
) -> Result<u8, Failure> {
    match command {
        ReservationCommand::Ls => {
            let mut reservations = fetch_scheduling_config(session).await?.reservations;
            reservations.sort_by_key(|reservation| reservation.from_wall_ms);
            session.print_list(&view::reservation_listing(
                &reservations,
                local_time::format_wall_ms,
            ))?;
            print_warnings(reservations.iter().flat_map(view::reservation_warnings));
        }
        ReservationCommand::Show { name } => {
            let reservations = fetch_scheduling_config(session).await?.reservations;
            // The reservations of workspaces that the user may not see have an empty name.
            let is_requested = |other: &&v1::Reservation| other.name == *name && !name.is_empty();
            let reservation = reservations.iter().find(is_requested).ok_or_else(|| {
                let message = format!("reservation {name} does not exist");
                Failure::new(exit::NOT_FOUND, message, "`yard reservation ls` lists them")
            })?;
            session.print_item(&view::reservation_item(reservation, local_time::format_wall_ms))?;
            print_warnings(view::reservation_warnings(reservation));
        }
        ReservationCommand::Create(args) => return reserve(session, args).await,
        ReservationCommand::Rm { name } => {
            let request = v1::RemoveReservationRequest { name: name.clone(), ..Default::default() };
            session.client.remove_reservation(request).await?;
            print_message(&format!("reservation {name} removed"));
        }
    }
    Ok(0)
}

/// Runs a subcommand of `yard scheduler`.
pub(super) async fn scheduler(
    session: &Session,
    command: &SchedulerCommand,
) -> Result<u8, Failure> {
    if let SchedulerCommand::Set { recommended_rules: true, .. } = command {
        session.client.call(v1::EnableRecommendedRulesRequest::default()).await?;
        crate::output::print_message(
            "the recommended rules now apply to all queues, and to existing jobs: stops are \
             shortened to 15m and preparations to 2h, unless a queue sets its own limits",
        );
    }
    if let SchedulerCommand::Set { half_life, topology, .. } = command
        && (half_life.is_some() || topology.is_some())
    {
        let request = v1::SetSchedulerRequest {
            half_life_ms: half_life.map(|duration| duration.ms()),
            topology: topology.clone().filter(|labels| *labels != ["none"]).unwrap_or_default(),
            set_topology: topology.is_some(),
            ..Default::default()
        };
        session.client.set_scheduler(request).await?;
    }
    let scheduling = fetch_scheduling_config(session).await?;
    session.print_item(&view::settings_item(&scheduling))?;
    if let SchedulerCommand::Set { topology: Some(_), .. } = command {
        let levels_without_nodes = scheduling.topology.iter().filter(|level| level.nodes == 0);
        print_warnings(
            levels_without_nodes
                .map(|level| format!("no node has a label with the key {:?}", level.label)),
        );
    }
    Ok(0)
}
