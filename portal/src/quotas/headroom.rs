//! How much GPU capacity a set of quotas still allows.
//!
//! A job must fit all quotas of its workspace, owner, queue and GPU model, but a team can use
//! several queues and models. So the total is a maximum flow from the models to the queues, which
//! equals the minimum cut. A cluster has quotas on at most eight models, so all cuts are tried.
//!
//! Amounts are in *GPU parts*: ten-thousandths of a GPU.

use super::{Quota, Resource, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// The most models whose quotas are combined. Each model doubles the number of cuts, so this limits
/// the work if a newer version of the coordinator allows quotas on more than eight models.
const LIMITED_MODELS_MAX: usize = 10;
const UNLIMITED: u64 = u64::MAX;

/// A way to get GPUs: a queue, and a GPU model that its pools have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) queue: String,
    /// Empty if the model is not known.
    pub(crate) model: String,
}

/// The GPU parts that can still be allocated on all routes together; `None` if that is unlimited.
pub(crate) fn gpus_left(quotas: &[Quota], routes: &[Route]) -> Option<u64> {
    let mut left_by_key: BTreeMap<Key<'_>, u64> = BTreeMap::new();
    for quota in quotas {
        let left = left_by_key.entry(Key::of(quota)).or_insert(UNLIMITED);
        *left = gpu_parts_allowed_by(quota).min(*left);
    }
    let left = |queue, model| left_by_key.get(&Key { queue, model }).copied().unwrap_or(UNLIMITED);
    let models: BTreeSet<&str> = routes.iter().map(|route| &*route.model).collect();
    let limited_models: Vec<&str> = models
        .into_iter()
        .filter(|model| left(None, Some(*model)) != UNLIMITED)
        .take(LIMITED_MODELS_MAX)
        .collect();
    // The capacity of one cut. The bits of `mask` select the models that count with their own
    // quota. The routes of all other models count with the quotas of their queues.
    let cut_capacity = |mask: u32| {
        let masked = limited_models.iter().enumerate().filter(|(bit, _)| (mask >> bit) & 1 == 1);
        let cut_models: Vec<&str> = masked.map(|(_, model)| *model).collect();
        let mut flow_by_queue: BTreeMap<&str, u64> = BTreeMap::new();
        for route in routes.iter().filter(|route| !cut_models.contains(&route.model.as_str())) {
            let flow = flow_by_queue.entry(&route.queue).or_default();
            *flow = flow.saturating_add(left(Some(&route.queue), Some(&route.model)));
        }
        let queue_cuts =
            flow_by_queue.into_iter().map(|(queue, flow)| flow.min(left(Some(queue), None)));
        let model_cuts = cut_models.iter().map(|model| left(None, Some(*model)));
        queue_cuts.chain(model_cuts).fold(0, u64::saturating_add)
    };
    let smallest_cut =
        (0..1 << limited_models.len()).map(cut_capacity).fold(left(None, None), u64::min);
    (smallest_cut != UNLIMITED).then_some(smallest_cut)
}

/// The GPU parts that can still be allocated on one route; `None` if that is unlimited.
pub(crate) fn gpus_left_on(quotas: &[Quota], route: &Route) -> Option<u64> {
    tightest_quota(quotas, route).map(gpu_parts_allowed_by)
}

/// The quota that allows the fewest GPUs on a route.
pub(crate) fn tightest_quota<'a>(quotas: &'a [Quota], route: &Route) -> Option<&'a Quota> {
    let applies = |quota: &&Quota| {
        let key = Key::of(quota);
        key.queue.is_none_or(|queue| queue == route.queue)
            && key.model.is_none_or(|model| model == route.model)
            && gpu_parts_allowed_by(quota) != UNLIMITED
    };
    quotas.iter().filter(applies).min_by_key(|quota| gpu_parts_allowed_by(quota))
}

/// The queue and the model to which a quota is restricted; `None` stands for all.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key<'a> {
    queue: Option<&'a str>,
    model: Option<&'a str>,
}

impl Key<'_> {
    fn of(quota: &Quota) -> Key<'_> {
        let queue = match &quota.scope {
            Scope::Workspace | Scope::User => None,
            Scope::Queue(name) | Scope::UserInQueue(name) => Some(name.as_str()),
        };
        let model = match &quota.resource {
            Resource::GpusOfModel(model) => Some(model.as_str()),
            Resource::Gpus
            | Resource::RunningTasks
            | Resource::UnfinishedJobs
            | Resource::JobBytes => None,
        };
        Key { queue, model }
    }
}

/// The GPU parts that one quota still allows. An exhausted quota on running tasks allows none.
fn gpu_parts_allowed_by(quota: &Quota) -> u64 {
    match quota.resource {
        Resource::Gpus | Resource::GpusOfModel(_) => quota.remaining(),
        Resource::RunningTasks if quota.remaining() == 0 => 0,
        // The quotas on jobs limit only submissions.
        Resource::RunningTasks | Resource::UnfinishedJobs | Resource::JobBytes => UNLIMITED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A quota of `limit` GPU parts. An empty `queue` stands for the whole workspace, and an empty
    /// `model` for all models.
    fn quota(queue: &str, model: &str, limit: u64) -> Quota {
        let scope = if queue.is_empty() { Scope::Workspace } else { Scope::Queue(queue.into()) };
        let resource =
            if model.is_empty() { Resource::Gpus } else { Resource::GpusOfModel(model.into()) };
        Quota { scope, resource, limit, used: Some(0) }
    }

    fn routes(pairs: &[[&str; 2]]) -> Vec<Route> {
        pairs
            .iter()
            .map(|&[queue, model]| Route { queue: queue.into(), model: model.into() })
            .collect()
    }

    #[test]
    fn quotas_on_different_queues_or_models_add_up_within_the_workspace_quota() {
        let routes = routes(&[["p", "a100"], ["p", "h100"], ["q", "h100"]]);
        for (quotas, expected) in [
            (vec![], None),
            (vec![quota("", "h100", 4)], None),
            (vec![quota("p", "", 4)], None),
            (vec![quota("", "", 8), quota("p", "", 4)], Some(8)),
            (vec![quota("p", "", 4), quota("q", "", 2)], Some(6)),
            (vec![quota("", "h100", 4), quota("", "a100", 1), quota("", "", 8)], Some(5)),
            (vec![quota("", "h100", 4), quota("p", "", 3)], Some(7)),
            (vec![quota("", "a100", 9), quota("p", "h100", 1), quota("q", "", 2)], Some(12)),
            (vec![Quota { used: Some(9), ..quota("", "", 8) }], Some(0)),
            (vec![Quota { resource: Resource::RunningTasks, ..quota("", "", 0) }], Some(0)),
            (vec![Quota { resource: Resource::RunningTasks, ..quota("", "", 1) }], None),
        ] {
            assert_eq!(gpus_left(&quotas, &routes), expected, "{quotas:?}");
        }
        assert_eq!(gpus_left(&[], &[]), Some(0));
    }

    #[test]
    fn the_total_equals_the_largest_allocation_found_by_brute_force() {
        let routes = routes(&[["p", "a"], ["p", "b"], ["q", "a"], ["q", "b"]]);
        let scopes = [["", ""], ["", "a"], ["", "b"], ["p", ""], ["q", ""], ["p", "a"], ["q", "b"]];
        // One base-3 number encodes a limit for each scope, and another an amount for each route.
        let digit = |number: u64, position: usize| number / 3_u64.pow(position as u32) % 3;
        // The first scope is the whole workspace. Its limit is doubled, and its usage is the total.
        for limits in 0..3_u64.pow(7) {
            let to_quota = |(index, [queue, model]): (usize, [&str; 2])| {
                quota(queue, model, digit(limits, index) * if index == 0 { 2 } else { 1 })
            };
            let quotas: Vec<_> = scopes.into_iter().enumerate().map(to_quota).collect();
            let used = |allocation: u64, quota: &Quota| -> u64 {
                let applies = |route| tightest_quota(std::slice::from_ref(quota), route).is_some();
                (0..4).filter(|i| applies(&routes[*i])).map(|i| digit(allocation, i)).sum()
            };
            let fits = |allocation: &u64| {
                quotas.iter().all(|quota| used(*allocation, quota) <= quota.limit)
            };
            let best =
                (0..3_u64.pow(4)).filter(fits).map(|allocation| used(allocation, &quotas[0])).max();
            assert_eq!(gpus_left(&quotas, &routes), best, "{quotas:?}");
        }
    }
}
