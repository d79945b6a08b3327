//! Serves `CheckPool`: asks a pool's provider to check whether it could create the pool's VMs. Only
//! the provider has the cloud's credentials, and only the leader is connected to the provider.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use prost::Message;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;
use yard_convert::wire::Payload;
use yard_core::provision::PoolCheck;
use yard_proto::instance::{HEARTBEAT_INTERVAL, QUERY_TIMEOUT};
use yard_proto::v1;

impl Api {
    pub(super) async fn check_pool(
        &self,
        caller: &ApiCaller,
        request: v1::CheckPoolRequest,
    ) -> Result<v1::CheckPoolResponse, Refusal> {
        let state = self.view(caller, None).await?.state;
        let name = request.pool;
        let precondition_error =
            |message: String| Refusal::without_error_code(Code::FailedPrecondition, message);
        let id = state.pools.find(&name).ok_or_else(|| Refusal::not_found("pool", &name))?;
        let (Some(pool), Some(cluster)) = (state.managed_pools.get(&id), state.cluster) else {
            return Err(precondition_error(format!(
                "pool {name} has no provider; `yard node ls` shows its nodes' health"
            )));
        };
        if !self.is_leader() {
            return Err(Refusal::unavailable(
                "only the leader can check a pool; ask another coordinator",
            ));
        }
        let provider_id = pool.settings.provider;
        let provider_name = &state.principals[pool.settings.provider].name;
        if self.service_instances.oldest(provider_id).is_none() {
            return Err(precondition_error(format!(
                "provider {provider_name} is not connected; see `yard service ls`"
            )));
        }
        let check = PoolCheck {
            cluster,
            name: name.into(),
            settings: pool.settings.clone(),
            joined_machine_count: state
                .machines_of(id)
                .filter(|(_, machine)| machine.node.is_some())
                .count() as u32,
            provider_pool_names: state
                .pools_of_provider(provider_id)
                .map(|id| state.pools[id].name.to_string())
                .collect(),
            only_shapes_marker: None,
        };
        // The provider abandons the check after `QUERY_TIMEOUT`; allow one more heartbeat interval
        // for its reply.
        self.run_pool_check(&check, QUERY_TIMEOUT + HEARTBEAT_INTERVAL).await?.ok_or_else(|| {
            precondition_error(format!(
                "provider {provider_name} did not answer; try again, or see its log"
            ))
        })
    }

    /// Sends a check to the pool's provider. `None` if the provider does not answer in time.
    pub(in crate::api) async fn run_pool_check(
        &self,
        check: &PoolCheck,
        time_limit: Duration,
    ) -> Result<Option<v1::CheckPoolResponse>, Refusal> {
        // Queries go to the active instance, which is the one that has been connected longest.
        let query =
            self.service_instances.query_oldest(check.settings.provider, check.to_payload()?);
        let reply = timeout(time_limit, query).await;
        Ok(reply.ok().flatten().and_then(|bytes| Message::decode(bytes).ok()))
    }
}
