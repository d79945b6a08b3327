//! The gRPC APIs for services (providers and portals): `ServiceService` manages them, and
//! `InstanceService` serves the streams of their running instances.

mod failure_reports;
pub(super) mod portal;
mod stream;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::provisioning::metrics::pool_names_of_provider;
use crate::provisioning::provider::undeleted_machines;
use tonic::{Code, Streaming};
use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_core::command::{Command, TokenScope};
use yard_core::provision::{ProvisionCommand, Service, ServiceInstance, ServiceKind};
use yard_core::state::State;
use yard_proto::internal::instance_service_server::InstanceService;
use yard_proto::internal::{MessageFromInstance, MessageToInstance};
use yard_proto::v1::service_service_server::ServiceService;
use yard_proto::{convert, v1};
use yard_runtime::identity::TokenKind;

// Each line is `rpc: Request => Response = handler;`. The square brackets list the stream types of
// the gRPC service, each with the type of its items.
serve!(ServiceService [] {
    add: v1::AddServiceRequest => v1::Changed = add_service;
    create_token: v1::CreateServiceTokenRequest => v1::CreateLoginTokenResponse
        = issue_service_token;
    list: v1::ListServicesRequest => v1::ListServicesResponse = list_services;
    remove: v1::RemoveServiceRequest => v1::Changed = remove_service;
});

serve!(InstanceService [AttachStream = MessageToInstance] {
    attach: Streaming<MessageFromInstance> => AttachStream = attach_instance;
});

impl Api {
    async fn add_service(
        &self,
        caller: &ApiCaller,
        request: v1::AddServiceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let kind = match request.kind() {
            v1::ServiceKind::Provider => ServiceKind::Provider,
            v1::ServiceKind::Portal => ServiceKind::Portal,
            v1::ServiceKind::Unspecified => {
                return Err(Refusal::invalid("kind", "expected `provider` or `portal`"));
            }
        };
        let command = ProvisionCommand::AddService { name: request.service, kind };
        self.write_and_acknowledge(caller, &request.request_id, Command::Provision(command)).await
    }

    async fn issue_service_token(
        &self,
        caller: &ApiCaller,
        request: v1::CreateServiceTokenRequest,
    ) -> Result<v1::CreateLoginTokenResponse, Refusal> {
        let service = self.resolve_service_id(caller, &request.service).await?;
        let kind_and_scope = (TokenKind::Login, TokenScope::Login(service));
        let token =
            self.mint_token(caller, &request.request_id, kind_and_scope, request.life_ms).await?;
        Ok(v1::CreateLoginTokenResponse {
            token: Some(token.text),
            token_id: convert::token_id_to_bytes(token.id),
            expires_wall_ms: token.expires_wall_ms,
        })
    }

    async fn list_services(
        &self,
        caller: &ApiCaller,
        _: v1::ListServicesRequest,
    ) -> Result<v1::ListServicesResponse, Refusal> {
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        let view = self.view(caller, None).await?;
        let mut services: Vec<_> = view
            .state
            .services
            .iter()
            .map(|(id, service)| self.service_to_proto(&view.state, *id, service))
            .collect();
        services.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::ListServicesResponse { services, now: view.now_proto() })
    }

    async fn remove_service(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveServiceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let name = &request.service;
        let state = self.view(caller, None).await?.state;
        let id = state.service_named(name).ok_or_else(|| Refusal::not_found("service", name))?;
        let unknown_vms = &state.services[id].unknown_vms;
        // Unknown VMs have the cluster's tag, but belong to none of its machines. They are not
        // checked if a pool uses the provider: `State::apply` then refuses the removal anyway, even
        // with `force`.
        if !request.force && !unknown_vms.is_empty() && state.pools_of_provider(id).next().is_none()
        {
            let message = format!(
                "cannot remove service {name}: nothing else would report its unknown VMs, {}; \
                 delete them, or use `yard service rm {name} --force` to leave them running",
                unknown_vms.join(", ")
            );
            return Err(Refusal::new(
                Code::FailedPrecondition,
                ErrorCode::UnknownMachines,
                message,
            ));
        }
        let command = ProvisionCommand::RemoveService(id);
        self.write_and_acknowledge(caller, &request.request_id, Command::Provision(command)).await
    }

    async fn resolve_service_id(
        &self,
        caller: &ApiCaller,
        name: &str,
    ) -> Result<PrincipalId, Refusal> {
        let id = self.view(caller, None).await?.state.service_named(name);
        id.ok_or_else(|| Refusal::not_found("service", name))
    }

    fn service_to_proto(&self, state: &State, id: PrincipalId, service: &Service) -> v1::Service {
        let kind = match service.kind {
            ServiceKind::Provider => v1::ServiceKind::Provider,
            ServiceKind::Portal => v1::ServiceKind::Portal,
        };
        v1::Service {
            name: state.principals[id].name.to_string(),
            kind: kind.into(),
            active: service.active_instance.as_ref().map(instance_to_proto),
            changed_wall_ms: service.active_instance_changed_wall_ms,
            standby: self
                .service_instances
                .standby_instances(id)
                .iter()
                .map(instance_to_proto)
                .collect(),
            pools: pool_names_of_provider(state, id),
            machines: undeleted_machines(state, id).count() as u32,
            unknown_machines: service.unknown_vms.iter().map(ToString::to_string).collect(),
        }
    }
}

fn instance_to_proto(instance: &ServiceInstance) -> v1::ServiceInstance {
    v1::ServiceInstance {
        host: instance.host.to_string(),
        version: instance.version.to_string(),
        driver: instance.driver_or_issuer.to_string(),
        account: instance.account_or_url.to_string(),
    }
}
