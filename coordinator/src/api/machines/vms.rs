//! Lists the VMs that exist according to the providers, including *unknown* VMs, of which the
//! cluster has no record. Only the leader is connected to the providers.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::data_dir::FIRST_INCARNATION;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_convert::wire::Payload;
use yard_core::provision::{
    MachinePhase, ProvisionCommand, Service, ServiceKind, VmQuery, is_generated_name,
};
use yard_core::state::State;
use yard_proto::instance::{HEARTBEAT_INTERVAL, QUERY_TIMEOUT};
use yard_proto::v1;

impl Api {
    pub(super) async fn list_vms(
        &self,
        caller: &ApiCaller,
        request: v1::ListVmsRequest,
    ) -> Result<v1::ListVmsResponse, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let state = self.view(caller, None).await?.state;
        let is_provider = |id: &PrincipalId| state.services[*id].kind == ServiceKind::Provider;
        for name in &request.providers {
            let provider_id = state.service_named(name).filter(is_provider);
            provider_id.ok_or_else(|| {
                Refusal::not_found(
                    "provider",
                    name.chars().take(super::ECHOED_NAME_CHARS_MAX).collect::<String>(),
                )
            })?;
        }
        let is_requested = |id: &PrincipalId| {
            let name = &*state.principals[*id].name;
            request.providers.is_empty()
                || request.providers.iter().any(|requested_name| requested_name == name)
        };
        let ids = state.services.iter().map(|(id, _)| *id);
        let ids: Vec<_> = ids.filter(is_provider).filter(is_requested).collect();
        let listings = join_all(ids.iter().map(|id| self.fetch_provider_vms(&state, *id))).await;
        // Read the state again, so that a VM that was ordered during the queries is not reported as
        // unknown.
        let state = self.view(caller, None).await?.state;
        let listings = ids.into_iter().zip(listings);
        let mut providers: Vec<_> =
            listings.filter_map(|(id, listing)| annotate_listing(&state, id, listing)).collect();
        providers.sort_by(|a, b| a.provider.cmp(&b.provider));
        Ok(v1::ListVmsResponse { providers })
    }

    /// Requests the VM list of one provider. A failure is reported in the listing's `error`.
    async fn fetch_provider_vms(&self, state: &State, id: PrincipalId) -> v1::ProviderVms {
        let error_listing = |error: String| v1::ProviderVms { error, ..Default::default() };
        let is_connected = self.service_instances.oldest(id).is_some();
        let Some(cluster) = state.cluster.filter(|_| is_connected) else {
            // A provider's cloud account is recorded when its first instance becomes active. A
            // provider without an account never connected, and so has no VMs. After a restore that
            // is uncertain, since the backup may predate its first connection.
            let was_restored = state.incarnation > FIRST_INCARNATION;
            let was_never_connected = state.services[id].account_or_url.is_none() && !was_restored;
            if was_never_connected {
                return v1::ProviderVms::default();
            }
            return error_listing("no instance is connected".into());
        };
        // The query goes to the active instance, which is the one that has been connected longest.
        let query = async {
            self.service_instances.query_oldest(id, VmQuery { cluster }.to_payload().ok()?).await
        };
        // Wait slightly longer than the instance may work on the query, so that its reply can
        // arrive.
        let reply = timeout(QUERY_TIMEOUT + HEARTBEAT_INTERVAL, query).await.ok().flatten();
        let reply = reply.and_then(|bytes| Message::decode(bytes).ok());
        reply.unwrap_or_else(|| error_listing("its instance did not answer".into()))
    }
}

/// The error for a name that belongs to an unknown VM rather than a machine. `None` for other
/// names.
pub(super) fn unknown_vm_error(state: &State, name: &str) -> Option<Refusal> {
    let (provider_id, _) = provider_of_unknown_vm(state, name)?;
    let provider = &state.principals[provider_id].name;
    let fix = if is_generated_name(name) {
        format!("`yard machine rm {name} --force` deletes it")
    } else {
        "the cluster did not create it, so use the cloud's tools".into()
    };
    let message =
        format!("{name} is a VM of provider {provider} that the cluster has no record of; {fix}");
    Some(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
}

/// The command that deletes the unknown VM called `name`, or `None` if there is no such VM.
pub(super) fn unknown_vm_deletion_command(state: &State, name: &str) -> Option<ProvisionCommand> {
    let (id, _) = provider_of_unknown_vm(state, name)?;
    Some(ProvisionCommand::DeleteUnknownVm(id, name.into()))
}

/// The provider that reported the unknown VM `name`. If several providers share a cloud account,
/// prefers a connected one.
fn provider_of_unknown_vm<'a>(state: &'a State, name: &str) -> Option<(PrincipalId, &'a Service)> {
    let services = state.services.iter().map(|(id, service)| (*id, service));
    services
        .filter(|(_, service)| service.unknown_vms.iter().any(|vm_name| **vm_name == *name))
        .max_by_key(|(_, service)| service.active_instance.is_some())
}

/// Adds the state's details to a provider's listing. `None` if the service was removed in the
/// meantime.
fn annotate_listing(
    state: &State,
    id: PrincipalId,
    mut listing: v1::ProviderVms,
) -> Option<v1::ProviderVms> {
    let service = state.services.get(&id)?;
    listing.provider = state.principals[id].name.to_string();
    // A listing may be incomplete, so add the unknown VMs that the state has recorded. They stay on
    // record until the provider confirms that each one is gone.
    for name in &service.unknown_vms {
        if listing.vms.iter().all(|vm| vm.name != **name) {
            listing.vms.push(v1::Vm { name: name.to_string(), ..Default::default() });
        }
    }
    listing.vms.retain_mut(|vm| {
        let Some((_, machine)) = state.machine_named(&vm.name) else {
            vm.unknown = true;
            vm.foreign = !is_generated_name(&vm.name);
            vm.deleting = service.is_deletion_requested(&vm.name);
            return true;
        };
        vm.pool =
            state.pools.get(machine.pool).map(|pool| pool.name.to_string()).unwrap_or_default();
        vm.deleting = machine.phase >= MachinePhase::Deleting;
        // Providers that share an account list each other's VMs. Show each VM under the provider
        // that created it, unless that provider was removed.
        machine.provider == id || !state.services.contains(&machine.provider)
    });
    listing.vms.sort_by(|a, b| a.name.cmp(&b.name));
    Some(listing)
}
