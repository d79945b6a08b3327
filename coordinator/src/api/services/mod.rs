//! The calls about services, and the stream of their instances.

pub(super) mod portal;
mod stream;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::provisioning::metrics::pools_of;
use crate::provisioning::provider::machines;
use tonic::{Code, Streaming};
use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_core::command::{Command, Scope};
use yard_core::provision::{Instance, ProvisionCommand, Service, ServiceKind};
use yard_core::state::State;
use yard_proto::internal::instance_service_server::InstanceService;
use yard_proto::internal::{InstanceMessage, InstanceReply};
use yard_proto::v1::service_service_server::ServiceService;
use yard_proto::{convert, v1};
use yard_runtime::identity::TokenKind;

serve!(ServiceService [] {
    add: v1::AddServiceRequest => v1::Changed = add_service;
    create_token: v1::CreateServiceTokenRequest => v1::CreateLoginTokenResponse = service_token;
    list: v1::ListServicesRequest => v1::ListServicesResponse = list_services;
    remove: v1::RemoveServiceRequest => v1::Changed = remove_service;
});

serve!(InstanceService [AttachStream = InstanceReply] {
    attach: Streaming<InstanceMessage> => AttachStream = attach_instance;
});

impl Api {
    async fn add_service(
        &self,
        who: &ApiCaller,
        request: v1::AddServiceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let kind = match request.kind() {
            v1::ServiceKind::Provider => ServiceKind::Provider,
            v1::ServiceKind::Portal => ServiceKind::Portal,
            v1::ServiceKind::Unspecified => {
                return Err(Refusal::invalid("kind", "expected `provider` or `portal`"));
            }
        };
        let add = ProvisionCommand::AddService { name: request.service, kind };
        self.changed(who, &request.request_id, Command::Provision(add)).await
    }

    async fn service_token(
        &self,
        who: &ApiCaller,
        request: v1::CreateServiceTokenRequest,
    ) -> Result<v1::CreateLoginTokenResponse, Refusal> {
        let service = self.service_id(who, &request.service).await?;
        let what = (TokenKind::Login, Scope::Login(service));
        let minted = self.mint(who, &request.request_id, what, request.life_ms).await?;
        Ok(v1::CreateLoginTokenResponse {
            token: Some(minted.text),
            token_id: convert::token_id_bytes(minted.id),
            expires_wall_ms: minted.expires_wall_ms,
        })
    }

    async fn list_services(
        &self,
        who: &ApiCaller,
        _: v1::ListServicesRequest,
    ) -> Result<v1::ListServicesResponse, Refusal> {
        if !self.leads() {
            return Err(self.not_leading());
        }
        let view = self.view(who, None).await?;
        let all = view.state.services.iter();
        let mut services: Vec<_> =
            all.map(|(id, service)| self.service_row(&view.state, *id, service)).collect();
        services.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListServicesResponse { services, now: view.now() })
    }

    async fn remove_service(
        &self,
        who: &ApiCaller,
        request: v1::RemoveServiceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let name = &request.service;
        let state = self.view(who, None).await?.state;
        let id = state.service_named(name).ok_or_else(|| Refusal::no_such("service", name))?;
        let unknown = &state.services[id].unknown_machines;
        // Apply refuses a provider that a pool uses, and `force` does not change that.
        if !request.force && !unknown.is_empty() && state.pools_of_provider(id).next().is_none() {
            let message = format!(
                "cannot remove service {name}: nothing else would report its unknown VMs, {}; \
                 delete them, or use `yard service rm {name} --force` to leave them running",
                unknown.join(", ")
            );
            return Err(Refusal::new(
                Code::FailedPrecondition,
                ErrorCode::UnknownMachines,
                message,
            ));
        }
        let remove = ProvisionCommand::RemoveService(id);
        self.changed(who, &request.request_id, Command::Provision(remove)).await
    }

    async fn service_id(&self, who: &ApiCaller, name: &str) -> Result<PrincipalId, Refusal> {
        let found = self.view(who, None).await?.state.service_named(name);
        found.ok_or_else(|| Refusal::no_such("service", name))
    }

    fn service_row(&self, state: &State, id: PrincipalId, service: &Service) -> v1::Service {
        let kind = match service.kind {
            ServiceKind::Provider => v1::ServiceKind::Provider,
            ServiceKind::Portal => v1::ServiceKind::Portal,
        };
        v1::Service {
            name: state.principals[id].name.to_string(),
            kind: kind.into(),
            active: service.active.as_ref().map(instance_row),
            changed_wall_ms: service.changed_wall_ms,
            standby: self.instances.standby(id).iter().map(instance_row).collect(),
            pools: pools_of(state, id),
            machines: machines(state, id).count() as u32,
            unknown_machines: service.unknown_machines.iter().map(ToString::to_string).collect(),
        }
    }
}

fn instance_row(instance: &Instance) -> v1::ServiceInstance {
    v1::ServiceInstance {
        host: instance.host.to_string(),
        version: instance.version.to_string(),
        driver: instance.driver.to_string(),
        account: instance.account.to_string(),
    }
}
