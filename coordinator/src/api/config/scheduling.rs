//! Queue policies, scheduler settings, fair share and reservations.

use super::guarantee_warnings::guarantee_warnings;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{FAIR_SHARE_USERS_MAX, LABEL_BYTES_MAX};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::PoolId;
use yard_common::spec::text::LabelKey;
use yard_core::command::{Command, ConfigCommand, QueueConfig, Role};
use yard_core::fit::label_value;
use yard_core::sharing::{
    AccountKey, Backfill, Entitlement, FAIR_SHARE_COST_PER_GPU, IdleGpuPolicy, NewReservation,
    QueuePolicy, Reservation, SharingCommand,
};
use yard_core::state::State;
use yard_present::text;
use yard_proto::v1;

/// How far in the past a reservation may start. The slack allows for a slow client clock, and for a
/// retry.
const RESERVATION_START_TOLERANCE_MS: u64 = 60_000;

impl Api {
    /// Updates the policy fields that the request sets, and keeps the others.
    pub(super) async fn set_queue_policy(
        &self,
        caller: &ApiCaller,
        request: v1::SetQueuePolicyRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let settings = &view.state.queues[id].settings;
        let requested_policy = request.policy.unwrap_or_default();
        let current_policy = settings.policy();
        let policy = Some(QueuePolicy {
            backfill: match v1::Backfill::try_from(requested_policy.backfill) {
                Ok(v1::Backfill::Unspecified) => current_policy.backfill,
                Ok(v1::Backfill::Easy) => Backfill::Easy,
                Ok(v1::Backfill::ShortestFirst) => Backfill::ShortestFirst,
                Ok(v1::Backfill::Off) => Backfill::Off,
                Err(unknown_value) => {
                    return Err(Refusal::invalid("backfill", &unknown_value.to_string()));
                }
            },
            backfill_depth: requested_policy
                .backfill_depth
                .unwrap_or(current_policy.backfill_depth),
            uses_fair_share: requested_policy.fair_share.unwrap_or(current_policy.uses_fair_share),
            aging_ms: requested_policy.aging_ms.or(current_policy.aging_ms),
            may_preempt: requested_policy.preemption.unwrap_or(current_policy.may_preempt),
            min_run_ms: requested_policy.min_run_ms.unwrap_or(current_policy.min_run_ms),
            auto_resume_marker: requested_policy
                .auto_resume
                .unwrap_or(current_policy.auto_resumes())
                .then_some(true),
            idle_gpus: IdleGpuPolicy {
                threshold_percent: requested_policy
                    .idle_gpu_below_percent
                    .unwrap_or(current_policy.idle_gpus.threshold_percent),
                warn_timeout_ms: requested_policy
                    .idle_gpu_warn_ms
                    .unwrap_or(current_policy.idle_gpus.warn_timeout_ms),
                stop_timeout_ms: requested_policy
                    .idle_gpu_stop_ms
                    .unwrap_or(current_policy.idle_gpus.stop_timeout_ms),
            },
        });
        // In a command, `rules: None` keeps the queue's stored rules.
        let config = QueueConfig { policy, rules: None, ..settings.clone() };
        let command = ConfigCommand::SetQueue(id, config);
        self.write_and_acknowledge(caller, &request.request_id, Command::Config(command)).await
    }

    pub(super) async fn get_scheduling(
        &self,
        caller: &ApiCaller,
        _: v1::GetSchedulingRequest,
    ) -> Result<v1::GetSchedulingResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let state = &view.state;
        let sharing = &view.state.sharing;
        let topology_level = |label: &str| {
            let label_values =
                || state.nodes.iter().filter_map(|(_, node)| label_value(node, label));
            let domain_count = label_values().collect::<BTreeSet<_>>().len() as u32;
            v1::TopologyLevel {
                label: label.into(),
                domains: domain_count,
                nodes: label_values().count() as u32,
            }
        };
        // An account key is `(workspace, Some(user))`, or `(workspace, None)` for the workspace as
        // a whole.
        let workspace_keys = state.workspaces.iter().map(|(id, _)| (id, None));
        let account_keys = sharing.accounts.iter().map(|(key, _)| *key);
        let mut user_keys = account_keys
            .filter(|(workspace, user)| user.is_some() && view.can_see_workspace(*workspace));
        let mut listed_keys: BTreeSet<AccountKey> =
            user_keys.by_ref().take(FAIR_SHARE_USERS_MAX).collect();
        listed_keys
            .extend(workspace_keys.filter(|(workspace, _)| view.can_see_workspace(*workspace)));
        Ok(v1::GetSchedulingResponse {
            half_life_ms: sharing.settings.half_life_ms,
            topology: sharing
                .settings
                .topology_labels
                .iter()
                .map(|label| topology_level(label))
                .collect(),
            shares: listed_keys.into_iter().map(|key| fair_share_message(&view, key)).collect(),
            reservations: sharing
                .reservations
                .iter()
                .map(|(_, reservation)| reservation_message(&view, reservation))
                .collect(),
            warnings: if view.has_cluster_role(Role::Viewer) {
                guarantee_warnings(state)
            } else {
                Vec::new()
            },
            // Whether users were omitted from `shares`.
            more: user_keys.next().is_some(),
            recommended_rules: Some(sharing.recommended_rules_marker.is_some()),
        })
    }

    pub(super) async fn configure_scheduler(
        &self,
        caller: &ApiCaller,
        request: v1::SetSchedulerRequest,
    ) -> Result<v1::Changed, Refusal> {
        let mut settings = self.view(caller, None).await?.state.sharing.settings.clone();
        settings.half_life_ms = request.half_life_ms.unwrap_or(settings.half_life_ms);
        if request.set_topology {
            settings.topology_labels =
                request.topology.iter().map(|label| label.trim().into()).collect();
            for label in &settings.topology_labels {
                label.parse::<LabelKey>().map_err(|rule| {
                    let problem =
                        format!("\"{label:.80}\" is not a label key such as rack: {rule}");
                    Refusal::invalid("topology", &problem)
                })?;
            }
            if settings.topology_labels.iter().collect::<BTreeSet<_>>().len()
                < settings.topology_labels.len()
            {
                return Err(Refusal::invalid(
                    "topology",
                    "a label is listed twice; list each once",
                ));
            }
        }
        let command = Command::Sharing(SharingCommand::Configure(settings));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    /// Updates a workspace's fair-share weight and guaranteed resources.
    pub(super) async fn set_fair_share(
        &self,
        caller: &ApiCaller,
        request: v1::SetShareRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let workspace = view.workspace(&request.workspace)?;
        let current_entitlement = view.state.sharing.entitlement(workspace);
        let entitlement = Entitlement {
            weight: request.weight.unwrap_or(current_entitlement.weight),
            gpu_parts: request.guaranteed_gpu_parts.unwrap_or(current_entitlement.gpu_parts),
            cpu_milli: request.guaranteed_cpu_milli.unwrap_or(current_entitlement.cpu_milli),
        };
        let command = Command::Sharing(SharingCommand::SetEntitlement(workspace, entitlement));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    pub(super) async fn create_reservation(
        &self,
        caller: &ApiCaller,
        request: v1::CreateReservationRequest,
    ) -> Result<v1::Changed, Refusal> {
        let later_starts_wall_ms = Vec::new();
        self.reserve(caller, request, later_starts_wall_ms).await
    }

    pub(super) async fn create_recurring_reservation(
        &self,
        caller: &ApiCaller,
        request: v1::CreateRecurringReservationRequest,
    ) -> Result<v1::Changed, Refusal> {
        let first = request.first.unwrap_or_default();
        let first = v1::CreateReservationRequest { request_id: request.request_id, ..first };
        self.reserve(caller, first, request.later_from_wall_ms).await
    }

    async fn reserve(
        &self,
        caller: &ApiCaller,
        request: v1::CreateReservationRequest,
        later_starts_wall_ms: Vec<u64>,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let parse_label = |text: &String| {
            let parts = text.split_once('=').filter(|_| text.len() <= 2 * LABEL_BYTES_MAX);
            let malformed_error =
                || Refusal::invalid("labels", &format!("\"{text:.80}\" is no KEY=VALUE"));
            parts
                .map(|(key, value)| (key.trim().into(), value.trim().into()))
                .ok_or_else(malformed_error)
        };
        let earliest_start_wall_ms =
            self.env.wall_ms().saturating_sub(RESERVATION_START_TOLERANCE_MS);
        // A start of 0 means now.
        if (1..earliest_start_wall_ms).contains(&request.from_wall_ms) {
            let start = text::timestamp(request.from_wall_ms);
            return Err(Refusal::invalid(
                "from",
                &format!("{start} has passed; choose a later time"),
            ));
        }
        let new_reservation = NewReservation {
            name: request.name.into(),
            workspace: view.workspace(&request.workspace)?,
            pool: pool_for_reservation(&view.state, &request.pool)?,
            labels: request.labels.iter().map(parse_label).collect::<Result<_, _>>()?,
            node_count: request.nodes,
            start_wall_ms: request.from_wall_ms,
            duration_ms: request.for_ms,
            later_starts_wall_ms: Some(later_starts_wall_ms).filter(|starts| !starts.is_empty()),
        };
        let command = Command::Sharing(SharingCommand::Reserve(new_reservation.into()));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    pub(super) async fn remove_reservation(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveReservationRequest,
    ) -> Result<v1::Changed, Refusal> {
        let command = Command::Sharing(SharingCommand::Unreserve(request.name.into()));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }
}

/// The pool for a new reservation: the named one, or else the only pool that has nodes.
fn pool_for_reservation(state: &State, name: &str) -> Result<PoolId, Refusal> {
    if !name.is_empty() {
        return Ok(yard_convert::pool_id(state, name)?);
    }
    let mut pools = state.pools.iter().filter(|(_, pool)| pool.node_count > 0);
    match (pools.next(), pools.next()) {
        (Some((id, _)), None) => Ok(id),
        (None, _) => Err(Refusal::invalid("nodes", "the cluster has none; add nodes first")),
        _ => Err(Refusal::invalid("pool", "several pools have nodes; choose one with --pool")),
    }
}

/// The fair-share row of a user, or of a whole workspace. Only a workspace has an entitlement.
fn fair_share_message(view: &View, key @ (workspace, user): AccountKey) -> v1::FairShare {
    let state = &view.state;
    let sharing = &view.state.sharing;
    let account = sharing.account(key);
    let entitlement = user.is_none().then(|| sharing.entitlement(workspace));
    let user = user.and_then(|id| state.principals.get(id));
    let to_milli_gpus = |cost: u64| cost / (FAIR_SHARE_COST_PER_GPU / 1_000);
    v1::FairShare {
        workspace: state.workspaces[workspace].name.to_string(),
        user: user.map(|user| user.name.to_string()).unwrap_or_default(),
        weight: entitlement.map_or(0, |entitlement| entitlement.weight),
        guaranteed_gpu_parts: entitlement.map_or(0, |entitlement| entitlement.gpu_parts),
        guaranteed_cpu_milli: entitlement.map_or(0, |entitlement| entitlement.cpu_milli),
        guarantee: entitlement.map(|_| yard_convert::guarantee_to_proto(state, workspace)),
        running_milli: to_milli_gpus(account.cost_rate),
        average_milli: to_milli_gpus(
            account.average_cost(view.now_ms(), sharing.settings.half_life_ms),
        ),
    }
}

/// A reservation as the caller may see it: without the names and job ids of workspaces that the
/// caller cannot see.
fn reservation_message(view: &View, reservation: &Reservation) -> v1::Reservation {
    let Reservation { request: definition, window, nodes, .. } = reservation;
    let state = &view.state;
    let reserved_nodes = || nodes.iter().filter_map(|id| state.nodes.get(*id));
    let stops = reservation_stops(view, reservation);
    let name_if_visible = |name: &str| {
        if view.can_see_workspace(definition.workspace) { name.into() } else { String::new() }
    };
    v1::Reservation {
        name: name_if_visible(&definition.name),
        workspace: name_if_visible(&state.workspaces[definition.workspace].name),
        pool: state.pools[definition.pool].name.to_string(),
        from_wall_ms: definition.start_wall_ms,
        until_wall_ms: definition.start_wall_ms + definition.duration_ms,
        nodes_requested: definition.node_count,
        nodes: reserved_nodes().map(|node| node.name.to_string()).collect(),
        active: window.starts_at_ms <= view.now_ms(),
        conflicting_job_ids: stops.iter().map(|stop| stop.job_id).collect(),
        later_from_wall_ms: definition.later_starts_wall_ms.clone().unwrap_or_default(),
        stops,
    }
}

/// The jobs that must stop for a reservation and that the caller may see, ordered by id. If several
/// attempts of a job must stop, reports the earliest stop and the latest release of resources.
fn reservation_stops(view: &View, reservation: &Reservation) -> Vec<v1::ReservationStop> {
    let state = &view.state;
    let now_ms = view.now_ms();
    let window = reservation.window;
    let nodes = reservation.nodes.iter().filter_map(|id| state.nodes.get(*id));
    let mut stops = BTreeMap::new();
    for id in nodes.flat_map(|node| state.reservation_conflicts(window, node)) {
        let allocation = &state.allocations[id];
        if !view.can_see_job(allocation.job) {
            continue;
        }
        let compiled = &state.jobs[allocation.job].compiled;
        let mut release_at_ms = allocation.release_at_ms(compiled);
        let mut stop_at_ms = now_ms;
        if allocation.stop_cause.is_none() {
            stop_at_ms = state.reservation_stop_at_ms(reservation, id, now_ms).max(now_ms);
            release_at_ms = release_at_ms.min(stop_at_ms + compiled.stop_duration_ms());
        }
        let job_id = allocation.job.0;
        let new_stop = v1::ReservationStop { job_id, in_ms: u64::MAX, late_ms: 0 };
        let stop = stops.entry(job_id).or_insert(new_stop);
        stop.in_ms = stop.in_ms.min(stop_at_ms - now_ms);
        stop.late_ms = stop.late_ms.max(release_at_ms.saturating_sub(window.starts_at_ms));
    }
    stops.into_values().collect()
}
