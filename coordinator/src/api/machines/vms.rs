//! The VMs that exist according to the providers, including those that the cluster has no record
//! of. Only the leader is connected to the providers.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::capability::version_numbers;
use yard_common::id::PrincipalId;
use yard_convert::wire::Payload;
use yard_core::provision::{
    Instance, MachinePhase, ProvisionCommand, Service, ServiceKind, VmQuery, is_generated_name,
};
use yard_core::state::State;
use yard_proto::instance::{HEARTBEAT, QUERY_TIMEOUT};
use yard_proto::v1;

impl Api {
    pub(super) async fn list_vms(
        &self,
        who: &ApiCaller,
        request: v1::ListVmsRequest,
    ) -> Result<v1::ListVmsResponse, Refusal> {
        if !self.leads() {
            return Err(self.not_leading());
        }
        let state = self.view(who, None).await?.state;
        let is_provider = |id: &PrincipalId| state.services[*id].kind == ServiceKind::Provider;
        for name in &request.providers {
            let found = state.service_named(name).filter(is_provider);
            found.ok_or_else(|| {
                Refusal::no_such("provider", name.chars().take(100).collect::<String>())
            })?;
        }
        let is_wanted = |id: &PrincipalId| {
            let name = &*state.principals[*id].name;
            request.providers.is_empty() || request.providers.iter().any(|wanted| wanted == name)
        };
        let ids = state.services.iter().map(|(id, _)| *id);
        let ids: Vec<_> = ids.filter(is_provider).filter(is_wanted).collect();
        let answers = join_all(ids.iter().map(|id| self.ask_for_vms(&state, *id))).await;
        // A VM that was ordered while the providers answered is not unknown.
        let state = self.view(who, None).await?.state;
        let answers = ids.into_iter().zip(answers);
        let mut providers: Vec<_> =
            answers.filter_map(|(id, answer)| with_records(&state, id, answer)).collect();
        providers.sort_by(|a, b| a.provider.cmp(&b.provider));
        Ok(v1::ListVmsResponse { providers })
    }

    async fn ask_for_vms(&self, state: &State, id: PrincipalId) -> v1::ProviderVms {
        let failed = |error: String| v1::ProviderVms { error, ..Default::default() };
        let (Some(candidate), Some(cluster)) = (self.instances.first(id), state.cluster) else {
            // A restore may have lost the fact that an instance was connected.
            let is_unused = state.services[id].account.is_none() && state.incarnation.0 <= 1;
            if is_unused {
                return v1::ProviderVms::default();
            }
            return failed("no instance is connected".into());
        };
        if let Some(problem) = too_old(&candidate.instance) {
            return failed(problem);
        }
        let ask = async { self.instances.ask(id, VmQuery { cluster }.to_payload().ok()?).await };
        let answer = timeout(QUERY_TIMEOUT + HEARTBEAT, ask).await.ok().flatten();
        let answer = answer.and_then(|bytes| Message::decode(bytes).ok());
        answer.unwrap_or_else(|| failed("its instance did not answer".into()))
    }
}

/// The error for a name that is not that of a machine, but of an unknown VM.
pub(super) fn not_a_machine(state: &State, name: &str) -> Option<Refusal> {
    let provider = &state.principals[reporter(state, name)?.0].name;
    let fix = if is_generated_name(name) {
        format!("`yard machine rm {name} --force` deletes it")
    } else {
        "the cluster did not create it, so use the cloud's tools".into()
    };
    let message =
        format!("{name} is a VM of provider {provider} that the cluster has no record of; {fix}");
    Some(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
}

/// The command that deletes the unknown VM with a name; none if there is no such VM.
pub(super) fn deletion(state: &State, name: &str) -> Result<Option<ProvisionCommand>, Refusal> {
    let Some((id, service)) = reporter(state, name) else { return Ok(None) };
    if let Some(problem) = service.active.as_ref().and_then(too_old) {
        let provider = &state.principals[id].name;
        let message = format!("provider {provider} cannot delete unknown VMs: {problem}");
        return Err(Refusal::plain(Code::FailedPrecondition, message));
    }
    Ok(Some(ProvisionCommand::DeleteUnknown(id, name.into())))
}

/// The provider that has reported an unknown VM. Of several with one account, a connected one.
fn reporter<'a>(state: &'a State, name: &str) -> Option<(PrincipalId, &'a Service)> {
    let services = state.services.iter().map(|(id, service)| (*id, service));
    services
        .filter(|(_, service)| service.unknown_machines.iter().any(|unknown| **unknown == *name))
        .max_by_key(|(_, service)| service.active.is_some())
}

/// Why an instance can neither list its VMs on request nor delete unknown ones.
fn too_old(instance: &Instance) -> Option<String> {
    let version = &instance.version;
    (version_numbers(version) < Some([0, 11, 0]))
        .then(|| format!("its instance has version {version}, and 0.11.0 or later is required"))
}

/// Completes a provider's answer from the state; none if the service was removed meanwhile.
fn with_records(
    state: &State,
    id: PrincipalId,
    mut answer: v1::ProviderVms,
) -> Option<v1::ProviderVms> {
    let service = state.services.get(&id)?;
    answer.provider = state.principals[id].name.to_string();
    // A list may be incomplete, so only the provider's `get` call takes a VM off the record.
    for name in &service.unknown_machines {
        if answer.vms.iter().all(|vm| vm.name != **name) {
            answer.vms.push(v1::Vm { name: name.to_string(), ..Default::default() });
        }
    }
    answer.vms.retain_mut(|vm| {
        let Some((_, machine)) = state.machine_named(&vm.name) else {
            vm.unknown = true;
            vm.foreign = !is_generated_name(&vm.name);
            vm.deleting = service.is_discarded(&vm.name);
            return true;
        };
        vm.pool =
            state.pools.get(machine.pool).map(|pool| pool.name.to_string()).unwrap_or_default();
        vm.deleting = machine.phase >= MachinePhase::Deleting;
        // Services that share an account also list each other's VMs.
        machine.provider == id || !state.services.contains(&machine.provider)
    });
    answer.vms.sort_by(|a, b| a.name.cmp(&b.name));
    Some(answer)
}
