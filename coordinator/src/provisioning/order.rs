//! Turns the autoscaler's request for machines into an order, by adding their names, join tokens
//! and first-boot data.

use crate::member::LocalCoordinator;
use std::io;
use thiserror::Error;
use yard_autoscaler::OrderRequest;
use yard_common::id::MachineId;
use yard_core::provision::{FirstBootInputs, NewMachine, Order, generate_machine_name};
use yard_core::state::State;
use yard_runtime::identity::{Authority, Token, TokenKind};

/// Why no order can be built for a request.
#[derive(Debug, Error)]
pub(crate) enum OrderError {
    #[error("this coordinator does not have the certificate authority's keys")]
    NoCaKeys,
    #[error("cannot read this coordinator's program: {0}")]
    UnreadableProgram(#[from] io::Error),
    #[error("the pool is not managed")]
    UnmanagedPool,
}

/// The join token of a machine. It is an HMAC of the machine's name, with a key that all
/// coordinators and backups have. So every leader derives the same token, and the log holds no
/// secret.
pub(crate) fn join_token(authority: &Authority, machine_name: &str) -> Token {
    // The prefix prevents a collision with the tokens that users request: their HMAC inputs begin
    // with a digit.
    authority.derive_token(TokenKind::Join, format!("machine.{machine_name}").as_bytes())
}

/// Builds the order for a request. `last_machine_id` is the highest machine id that earlier orders
/// have used. With it, apply rejects an order that is outdated or repeated.
pub(crate) async fn build_order(
    this_coordinator: &LocalCoordinator,
    state: &State,
    request: &OrderRequest,
    last_machine_id: MachineId,
) -> Result<Order, OrderError> {
    let authority = this_coordinator.authority.as_ref().ok_or(OrderError::NoCaKeys)?;
    let program_sha256 = this_coordinator.executable.open(&*this_coordinator.env).await?.sha256;
    let settings =
        &state.managed_pools.get(&request.pool).ok_or(OrderError::UnmanagedPool)?.settings;
    let new_machine = |_| {
        let name =
            generate_machine_name(&state.pools[request.pool].name, this_coordinator.env.random());
        let token = join_token(authority, &name);
        NewMachine { name, token_id: token.id, token_secret_sha256: token.secret.sha256() }
    };
    // List this coordinator, the leader, first. A new machine downloads the `yard` program from a
    // coordinator, and during an upgrade the others may lack the version with `program_sha256`.
    let mut coordinators = this_coordinator.member_addresses().members;
    coordinators.sort_by_key(|coordinator| coordinator.member_id != this_coordinator.id.0);
    let first_boot_inputs = FirstBootInputs {
        coordinator_addresses: coordinators
            .into_iter()
            .map(|coordinator| coordinator.address.into())
            .collect(),
        program_sha256,
        vm_image: settings.vm_image.clone(),
        should_create_accounts: settings.should_create_accounts,
    };
    Ok(Order {
        pool: request.pool,
        offering: request.offering.clone(),
        gang_job: request.gang_job,
        workspace: request.workspace,
        first_boot_inputs,
        machines: (0..request.count).map(new_machine).collect(),
        last_machine_id,
    })
}
