//! Completes a request of the autoscaler to an order: names, join tokens and first-boot inputs.

use crate::member::Member;
use std::io;
use thiserror::Error;
use yard_autoscaler::Request;
use yard_common::id::MachineId;
use yard_core::provision::{Bootstrap, NewMachine, Order, machine_name};
use yard_core::state::State;
use yard_runtime::identity::{Authority, Token, TokenKind};

/// Why a request cannot be completed.
#[derive(Debug, Error)]
pub(crate) enum OrderError {
    #[error("this coordinator does not have the certificate authority's keys")]
    NoAuthority,
    #[error("cannot read this coordinator's program: {0}")]
    Program(#[from] io::Error),
    #[error("the pool is not managed")]
    NoPool,
}

/// The join token of a machine. It is an HMAC of the name with a key that all coordinators and
/// backups have, so every leader sends the same token and the log holds no secret.
pub(crate) fn join_token(authority: &Authority, machine: &str) -> Token {
    // The requests of users begin with a digit, so they cannot give the same token.
    authority.token(TokenKind::Join, format!("machine.{machine}").as_bytes())
}

/// The order for a request. `after` is the last machine that was ordered before it.
pub(crate) async fn complete(
    member: &Member,
    state: &State,
    request: &Request,
    after: MachineId,
) -> Result<Order, OrderError> {
    let authority = member.authority.as_ref().ok_or(OrderError::NoAuthority)?;
    let program_sha256 = member.program.open(&*member.env).await?.sha256;
    let settings = &state.managed_pools.get(&request.pool).ok_or(OrderError::NoPool)?.settings;
    let machine = |_| {
        let name = machine_name(&state.pools[request.pool].name, member.env.random());
        let token = join_token(authority, &name);
        NewMachine { name, token: token.id, secret_sha256: token.secret.sha256() }
    };
    // The leader first: during an upgrade, it may be the only one with this program.
    let mut members = member.members().members;
    members.sort_by_key(|one| one.member_id != member.id.0);
    let bootstrap = Bootstrap {
        servers: members.into_iter().map(|one| one.address.into()).collect(),
        program_sha256,
        vm_image: settings.vm_image.clone(),
        create_accounts: settings.create_accounts,
    };
    Ok(Order {
        pool: request.pool,
        offering: request.offering.clone(),
        gang: request.gang,
        workspace: request.workspace,
        bootstrap,
        machines: (0..request.count).map(machine).collect(),
        after,
    })
}
