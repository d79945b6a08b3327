//! The VMs that providers list. A *leftover* VM belongs to no existing pool, and an *unknown* one
//! has the cluster's tag, but no record in its state.

use crate::cluster::Cluster;
use crate::error::Error;
use std::time::Duration;
use tokio::time::sleep;
use yard_present::view::doctor::Finding;
use yard_present::view::teardown::TeardownObstacles;
use yard_proto::v1;

/// The time that a provider gets to recheck the VMs that its cloud no longer lists.
const RECHECK_DELAY: Duration = Duration::from_secs(3);

/// Lists all VMs of `providers`, or of every provider if that is empty.
///
/// # Errors
/// If a call fails.
pub async fn list_vms(
    cluster: &Cluster,
    providers: Vec<String>,
) -> Result<Vec<v1::ProviderVms>, Error> {
    Ok(cluster.client.vms(v1::ListVmsRequest { providers }).await?.providers)
}

/// The VMs of a provider that no existing pool accounts for.
#[derive(Clone, Debug, Default)]
pub struct LeftoverVms {
    /// Whether at least one such VM is known to exist.
    pub has_vms: bool,
    /// Findings that name these VMs, or explain why the list may be incomplete.
    pub findings: Vec<Finding>,
}

/// Queries a provider for its leftover VMs.
///
/// # Errors
/// If a call fails.
pub async fn find_leftover_vms(cluster: &Cluster, provider: &str) -> Result<LeftoverVms, Error> {
    let mut vm_lists = list_vms(cluster, vec![provider.into()]).await?;
    // That request also makes the provider recheck the VMs that the cluster has a record of, but
    // that the cloud no longer lists. If there are any, wait for the recheck, and list again.
    let is_missing_from_cloud = |vm: &v1::Vm| !vm.listed;
    if vm_lists
        .iter()
        .any(|vm_list| vm_list.error.is_empty() && vm_list.vms.iter().any(is_missing_from_cloud))
    {
        sleep(RECHECK_DELAY).await;
        vm_lists = list_vms(cluster, vec![provider.into()]).await?;
    }
    let mut obstacles = TeardownObstacles::default();
    obstacles.add_listed_vms(&vm_lists, |vm| vm.pool.is_empty());
    let has_vms = vm_lists.iter().flat_map(|vm_list| &vm_list.vms).any(|vm| vm.pool.is_empty());
    Ok(LeftoverVms { has_vms, findings: obstacles.findings() })
}
