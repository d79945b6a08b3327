//! The quotas, queues and GPUs that are open to one workspace.

use super::{GpuSupply, OwnUsage, Quota, Resource, Route, Scope, supply};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::queries;
use yard_present::view::access::role_in;
use yard_proto::v1::{self, JobState};
use yard_sdk::pages::all_pages;

/// The cluster's queues, pools and nodes, and the resources that the viewer holds in each queue.
pub(crate) struct Resources {
    queues: Vec<v1::Queue>,
    pools: Vec<v1::Pool>,
    nodes: Vec<v1::Node>,
    own_usage: OwnUsage,
}

/// The queues, quotas and GPUs that one workspace may use, as shown to one viewer.
pub(crate) struct Allowance {
    /// The queues that accept and start the workspace's jobs.
    pub(crate) queues: Vec<v1::Queue>,
    /// The quotas that all users of the workspace share: those of the workspace and of the queues.
    pub(crate) team_quotas: Vec<Quota>,
    /// All quotas that limit the viewer: `team_quotas` plus the viewer's per-user quotas. `None` if
    /// the viewer cannot submit to the workspace.
    pub(crate) team_and_user_quotas: Option<Vec<Quota>>,
    /// The ways to get GPUs: each is a queue, and a GPU model that its pools have.
    pub(crate) routes: Vec<Route>,
    /// The GPUs in the pools that `queues` use, by pool and model.
    pub(crate) supplies: Vec<GpuSupply>,
}

impl Resources {
    pub(crate) async fn fetch(viewer: &AuthenticatedUser) -> Result<Resources> {
        let queues = queries::queues(viewer).await?;
        // Summing the viewer's usage is expensive, and only a queue's per-user quota needs it.
        let has_per_user_quota = |queue: &v1::Queue| {
            let per_user_quotas = super::quotas_of_user_in_queue(queue, /* usage */ None);
            !per_user_quotas.is_empty()
        };
        let needs_usage = viewer.user.held.is_some_and(|held| held.tasks > 0)
            && queues.iter().any(has_per_user_quota);
        let (pools, nodes, own_jobs) =
            tokio::try_join!(queries::pools(viewer), fetch_nodes(viewer, needs_usage), async {
                if needs_usage { fetch_own_active_jobs(viewer).await } else { Ok(Vec::new()) }
            },)?;
        Ok(Resources { queues, pools, own_usage: OwnUsage::new(&own_jobs, &nodes), nodes })
    }
}

impl Allowance {
    pub(crate) fn new(
        workspace: &v1::Workspace,
        viewer: &v1::User,
        Resources { mut queues, pools, nodes, own_usage }: Resources,
        reservations: &[v1::Reservation],
    ) -> Allowance {
        queues.retain(|queue| super::is_queue_usable(queue, &workspace.name, &viewer.name));
        let mut supplies = GpuSupply::for_workspace(&workspace.name, &nodes, &pools, reservations);
        let routes = supply::routes(&queues, &supplies);
        supplies.retain(|supply| {
            queues.iter().any(|queue| super::queue_uses_pool(queue, &supply.pool))
        });
        let mut team_quotas = super::quotas_of_workspace(workspace);
        team_quotas.extend(queues.iter().flat_map(super::quotas_of_queue));
        let can_submit = role_in(&viewer.grants, &workspace.name) >= v1::Role::User;
        let team_and_user_quotas = can_submit.then(|| {
            let quotas_in_queues = queues
                .iter()
                .flat_map(|queue| super::quotas_of_user_in_queue(queue, Some(&own_usage)));
            team_quotas
                .iter()
                .cloned()
                .chain(super::quotas_of_user(viewer))
                .chain(quotas_in_queues)
                .collect()
        });
        Allowance { queues, team_quotas, team_and_user_quotas, routes, supplies }
    }

    /// An exhausted quota on jobs, if `quotas` refuse every submission in every queue.
    pub(crate) fn refusing_quota<'a>(&self, quotas: &'a [Quota]) -> Option<&'a Quota> {
        let refusal_in = |queue: &v1::Queue| {
            quotas.iter().find(|quota| {
                let applies = match &quota.scope {
                    Scope::Workspace | Scope::User => true,
                    Scope::Queue(name) | Scope::UserInQueue(name) => *name == queue.name,
                };
                let limits_jobs =
                    matches!(quota.resource, Resource::UnfinishedJobs | Resource::JobBytes);
                applies && limits_jobs && quota.remaining() == 0
            })
        };
        self.queues.iter().map(refusal_in).collect::<Option<Vec<_>>>()?.first().copied()
    }

    /// The team's quotas, plus the viewer's per-user quotas if the viewer can submit.
    pub(crate) fn all_quotas(&self) -> &[Quota] {
        self.team_and_user_quotas.as_ref().unwrap_or(&self.team_quotas)
    }
}

async fn fetch_nodes(viewer: &AuthenticatedUser, with_assignments: bool) -> Result<Vec<v1::Node>> {
    let fetch_page = |page| async move {
        let request = v1::ListNodesRequest {
            page: Some(page),
            shares: with_assignments,
            ..Default::default()
        };
        viewer.client.nodes(request).await.map(|response| (response.nodes, response.page))
    };
    Ok(all_pages(queries::warning_callback(viewer), fetch_page).await?.rows)
}

async fn fetch_own_active_jobs(viewer: &AuthenticatedUser) -> Result<Vec<v1::Job>> {
    let fetch_page = |page| async move {
        let states =
            [JobState::Preparing, JobState::Running, JobState::Stopping].map(i32::from).into();
        let request =
            v1::ListJobsRequest { page: Some(page), mine: true, states, ..Default::default() };
        viewer.client.jobs(request).await.map(|response| (response.jobs, response.page))
    };
    Ok(all_pages(queries::warning_callback(viewer), fetch_page).await?.rows)
}
