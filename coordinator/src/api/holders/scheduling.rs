//! The calls about queue policies, fair share and reservations.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{LABEL_BYTES_MAX, SHARE_USERS_MAX};
use std::collections::BTreeSet;
use yard_common::gpu::GPU_PARTS;
use yard_common::id::PoolId;
use yard_common::spec::text::LabelKey;
use yard_core::command::{Command, Holder, QueueChange, Role};
use yard_core::fit::label_of;
use yard_core::sharing::{
    AccountKey, Backfill, Entitlement, GPU_COST, IdleGpus, NewReservation, QueuePolicy,
    Reservation, SharingCommand,
};
use yard_core::state::State;
use yard_present::text;
use yard_proto::v1;

impl Api {
    pub(super) async fn change_policy(
        &self,
        who: &ApiCaller,
        request: v1::SetQueuePolicyRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let id = yard_convert::queue_id(&view.state, &request.queue)?;
        let set = &view.state.queues[id].set;
        let new = request.policy.unwrap_or_default();
        let old = set.policy();
        let policy = Some(QueuePolicy {
            backfill: match v1::Backfill::try_from(new.backfill) {
                Ok(v1::Backfill::Unspecified) => old.backfill,
                Ok(v1::Backfill::Easy) => Backfill::Easy,
                Ok(v1::Backfill::ShortestFirst) => Backfill::ShortestFirst,
                Ok(v1::Backfill::Off) => Backfill::Off,
                Err(unknown) => return Err(Refusal::invalid("backfill", &unknown.to_string())),
            },
            backfill_depth: new.backfill_depth.unwrap_or(old.backfill_depth),
            fair_share: new.fair_share.unwrap_or(old.fair_share),
            aging_ms: new.aging_ms.or(old.aging_ms),
            preempts: new.preemption.unwrap_or(old.preempts),
            min_run_ms: new.min_run_ms.unwrap_or(old.min_run_ms),
            idle_gpus: IdleGpus {
                below_percent: new.idle_gpu_below_percent.unwrap_or(old.idle_gpus.below_percent),
                warn_ms: new.idle_gpu_warn_ms.unwrap_or(old.idle_gpus.warn_ms),
                stop_ms: new.idle_gpu_stop_ms.unwrap_or(old.idle_gpus.stop_ms),
            },
        });
        let change = Holder::SetQueue(id, QueueChange { policy, ..set.clone() });
        self.changed(who, &request.request_id, Command::Holder(change)).await
    }

    pub(super) async fn scheduling(
        &self,
        who: &ApiCaller,
        _: v1::GetSchedulingRequest,
    ) -> Result<v1::GetSchedulingResponse, Refusal> {
        let view = self.view(who, None).await?;
        let state = &view.state;
        let sharing = &view.state.sharing;
        let level = |label: &str| {
            let values = || state.nodes.iter().filter_map(|(_, node)| label_of(node, label));
            let domains = values().collect::<BTreeSet<_>>().len() as u32;
            v1::TopologyLevel { label: label.into(), domains, nodes: values().count() as u32 }
        };
        let workspaces = state.workspaces.iter().map(|(id, _)| (id, None));
        let users = sharing.accounts.iter().map(|(key, _)| *key);
        let mut users = users.filter(|(workspace, user)| user.is_some() && view.sees(*workspace));
        let mut keys: BTreeSet<AccountKey> = users.by_ref().take(SHARE_USERS_MAX).collect();
        keys.extend(workspaces.filter(|(workspace, _)| view.sees(*workspace)));
        Ok(v1::GetSchedulingResponse {
            half_life_ms: sharing.settings.half_life_ms,
            topology: sharing.settings.topology.iter().map(|label| level(label)).collect(),
            shares: keys.into_iter().map(|key| share(&view, key)).collect(),
            reservations: sharing
                .reservations
                .iter()
                .map(|(_, it)| reservation(&view, it))
                .collect(),
            warnings: if view.has_everywhere(Role::Viewer) { warnings(state) } else { Vec::new() },
            more: users.next().is_some(),
        })
    }

    pub(super) async fn configure_scheduler(
        &self,
        who: &ApiCaller,
        request: v1::SetSchedulerRequest,
    ) -> Result<v1::Changed, Refusal> {
        let mut settings = self.view(who, None).await?.state.sharing.settings.clone();
        settings.half_life_ms = request.half_life_ms.unwrap_or(settings.half_life_ms);
        if request.set_topology {
            settings.topology = request.topology.iter().map(|label| label.trim().into()).collect();
            for level in &settings.topology {
                level.parse::<LabelKey>().map_err(|rule| {
                    let problem =
                        format!("\"{level:.80}\" is not a label key such as rack: {rule}");
                    Refusal::invalid("topology", &problem)
                })?;
            }
            if settings.topology.iter().collect::<BTreeSet<_>>().len() < settings.topology.len() {
                return Err(Refusal::invalid(
                    "topology",
                    "a label is listed twice; list each once",
                ));
            }
        }
        self.changed(
            who,
            &request.request_id,
            Command::Sharing(SharingCommand::Configure(settings)),
        )
        .await
    }

    pub(super) async fn change_share(
        &self,
        who: &ApiCaller,
        request: v1::SetShareRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let workspace = view.workspace(&request.workspace)?;
        let old = view.state.sharing.entitlement(workspace);
        let new = Entitlement {
            weight: request.weight.unwrap_or(old.weight),
            gpu_parts: request.guaranteed_gpu_parts.unwrap_or(old.gpu_parts),
            cpu_milli: request.guaranteed_cpu_milli.unwrap_or(old.cpu_milli),
        };
        self.changed(
            who,
            &request.request_id,
            Command::Sharing(SharingCommand::Entitle(workspace, new)),
        )
        .await
    }

    pub(super) async fn reserve(
        &self,
        who: &ApiCaller,
        request: v1::CreateReservationRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let label = |text: &String| {
            let parts = text.split_once('=').filter(|_| text.len() <= 2 * LABEL_BYTES_MAX);
            let bad = || Refusal::invalid("labels", &format!("\"{text:.80}\" is no KEY=VALUE"));
            parts.map(|(key, value)| (key.trim().into(), value.trim().into())).ok_or_else(bad)
        };
        // A minute allows for a slow clock, and for a retry.
        if (1..self.env.wall_ms().saturating_sub(60_000)).contains(&request.from_wall_ms) {
            let at = text::moment(request.from_wall_ms);
            return Err(Refusal::invalid("from", &format!("{at} has passed; choose a later time")));
        }
        let new = NewReservation {
            name: request.name.into(),
            workspace: view.workspace(&request.workspace)?,
            pool: reserved_pool(&view.state, &request.pool)?,
            labels: request.labels.iter().map(label).collect::<Result<_, _>>()?,
            nodes: request.nodes,
            from_wall_ms: request.from_wall_ms,
            for_ms: request.for_ms,
        };
        self.changed(
            who,
            &request.request_id,
            Command::Sharing(SharingCommand::Reserve(new.into())),
        )
        .await
    }

    pub(super) async fn unreserve(
        &self,
        who: &ApiCaller,
        request: v1::RemoveReservationRequest,
    ) -> Result<v1::Changed, Refusal> {
        self.changed(
            who,
            &request.request_id,
            Command::Sharing(SharingCommand::Unreserve(request.name.into())),
        )
        .await
    }
}

fn reserved_pool(state: &State, name: &str) -> Result<PoolId, Refusal> {
    if !name.is_empty() {
        return Ok(yard_convert::pool_id(state, name)?);
    }
    let mut pools = state.pools.iter().filter(|(_, pool)| pool.nodes > 0);
    match (pools.next(), pools.next()) {
        (Some((id, _)), None) => Ok(id),
        (None, _) => Err(Refusal::invalid("nodes", "the cluster has none; add nodes first")),
        _ => Err(Refusal::invalid("pool", "several pools have nodes; choose one with --pool")),
    }
}

fn share(view: &View, key @ (workspace, user): AccountKey) -> v1::FairShare {
    let state = &view.state;
    let sharing = &view.state.sharing;
    let account = sharing.account(key);
    let own = user.is_none().then(|| sharing.entitlement(workspace));
    let user = user.and_then(|id| state.principals.get(id));
    let milli = |cost: u64| cost / (GPU_COST / 1_000);
    v1::FairShare {
        workspace: state.workspaces[workspace].name.to_string(),
        user: user.map(|user| user.name.to_string()).unwrap_or_default(),
        weight: own.map_or(0, |own| own.weight),
        guaranteed_gpu_parts: own.map_or(0, |own| own.gpu_parts),
        guaranteed_cpu_milli: own.map_or(0, |own| own.cpu_milli),
        running_milli: milli(account.running),
        average_milli: milli(account.average(view.now_ms(), sharing.settings.half_life_ms)),
    }
}

fn reservation(
    view: &View,
    Reservation { request, window, nodes }: &Reservation,
) -> v1::Reservation {
    let state = &view.state;
    let nodes = || nodes.iter().filter_map(|id| state.nodes.get(*id));
    let conflicts = nodes().flat_map(|node| state.conflicts(*window, node));
    let jobs = conflicts.map(|id| state.allocations[id].job).filter(|job| view.sees_job(*job));
    let visible =
        |name: &str| if view.sees(request.workspace) { name.into() } else { String::new() };
    v1::Reservation {
        name: visible(&request.name),
        workspace: visible(&state.workspaces[request.workspace].name),
        pool: state.pools[request.pool].name.to_string(),
        from_wall_ms: request.from_wall_ms,
        until_wall_ms: request.from_wall_ms + request.for_ms,
        nodes_requested: request.nodes,
        nodes: nodes().map(|node| node.name.to_string()).collect(),
        active: window.from_ms <= view.now_ms(),
        conflicting_job_ids: jobs.map(|job| job.0).collect::<BTreeSet<_>>().into_iter().collect(),
    }
}

/// Weights and guarantees that cannot have their effect.
fn warnings(state: &State) -> Vec<String> {
    let all = || state.sharing.entitlements.iter().map(|(_, one)| one);
    let sum = |of: fn(&Entitlement) -> u64| all().map(of).fold(0, u64::saturating_add);
    let gpu_parts = sum(|one| one.gpu_parts);
    let cpu_milli = sum(|one| one.cpu_milli);
    let no_queue = |has: fn(&QueueChange) -> bool| !state.queues.iter().any(|(_, it)| has(&it.set));
    let gpus: u64 = state.nodes.iter().map(|(_, node)| node.healthy().count() as u64).sum();
    let cpus: u64 = state.nodes.iter().map(|(_, node)| node.facts.amounts.cpu_milli).sum();
    let found = [
        (
            all().any(|one| one.weight != 1) && no_queue(|set| set.policy().fair_share),
            "weights have no effect yet; run yard queue set QUEUE --fair-share true".into(),
        ),
        (
            gpu_parts.max(cpu_milli) > 0 && no_queue(|set| set.policy().preempts),
            "borrowed capacity is not reclaimed yet; run yard queue set QUEUE --preemption true \
             --preemptible true"
                .into(),
        ),
        (
            gpu_parts > gpus * u64::from(GPU_PARTS),
            format!("{} GPUs are guaranteed, but the cluster has {gpus}", text::gpus(gpu_parts)),
        ),
        (
            cpu_milli > cpus,
            format!(
                "{} CPUs are guaranteed, but the cluster has {}",
                text::cpus(cpu_milli),
                text::cpus(cpus)
            ),
        ),
    ];
    found.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
}
