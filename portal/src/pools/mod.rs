//! The operations that create, edit, stop and delete pools, for forms and the REST API.
//!
//! - `changes`: the requested changes, and the settings that result from them
//! - `budgets`: the same for a pool's budgets
//! - `save`: creates and edits pools
//! - `teardown`: stops and deletes pools

mod budgets;
mod changes;
mod save;
mod teardown;

pub(crate) use budgets::{BudgetChanges, PERIODS, budget_of};
pub(crate) use changes::{PoolChanges, invalid_field};
pub(crate) use save::{cost_note, create, edit, missing_price_warning};
pub(crate) use teardown::{delete, stop};

use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::input::encode_segment;
use yard_proto::v1;

pub(crate) async fn get(user: &AuthenticatedUser, name: &str) -> Result<v1::Pool> {
    Ok(user.client.pool(v1::GetPoolRequest { pool: name.into() }).await?.pool.unwrap_or_default())
}

/// The relative URL of a pool's page.
pub(crate) fn url(name: &str) -> String {
    format!("pools/{}", encode_segment(name))
}

/// The provisioning settings; `None` for a pool without a provider.
pub(crate) fn provisioning(pool: &v1::Pool) -> Option<&v1::Provisioning> {
    pool.managed.as_ref()?.settings.as_ref()
}
