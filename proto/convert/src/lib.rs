//! Conversions between gRPC messages and the types of `yard-core`, for the two daemons.
//!
//! - [`ToProto`], [`FromProto`] and [`FromProtoEnum`] convert values that need no context.
//! - The functions take the [`State`](yard_core::state::State), to map between ids and names.
//! - [`wire`] encodes core types as size-limited CBOR payloads of internal messages.
//! - [`detail`] builds the description of an assignment that its agent receives.
//! - [`instance`] defines the payloads of a service instance's stream.
//! - [`LinkCall`] identifies the two ends of a connection between the shims of a gang.
//! - `limits` has the limits that this crate enforces.
//!
//! A conversion to a message cannot fail. A conversion from a message that can fail returns a
//! [`ConvertError`](yard_proto::convert::ConvertError), which names the field and the valid values.
//!
//! **Invariants:** no generated type reaches `yard-core`; no input causes a panic; this crate does
//! not depend on the scheduler, because the agent links it.
#![forbid(unsafe_code)]

mod checkpoint;
mod egress;
mod enums;
mod event;
mod file_server;
mod holder;
mod job;
mod link_call;
mod machine;
mod managed_pool;
mod names;
mod node;
mod page;
mod progress;
mod rejection;
mod setup;
mod spending;
mod stamp;
mod task;
mod traits;
mod user;
mod waste;

pub mod detail;
pub mod instance;
mod limits;
pub mod wire;

pub use checkpoint::task_checkpoint;
pub use event::{event, event_at};
pub use file_server::file_server_told;
pub use holder::{
    experiment, limit_scope, limit_scope_of, pool, pool_change, queue, queue_change, queue_name,
    queue_settings, usage_row, workspace,
};
pub use job::{job, mig_profile};
pub use link_call::LinkCall;
pub use machine::{machine, machine_error};
pub use managed_pool::{managed_pool, provisioning};
pub use names::{job_id, node_id, pool_id, queue_id, user_id, workspace_id};
pub use node::{facts_len, node, node_name, node_row};
pub use page::page_info;
pub use progress::{batch_status, search_status};
pub use setup::{SetupCounts, image_to_check, pool_setup, setup_counts, setup_for, setup_told};
pub use spending::{budget, budget_change, budget_period, budgets, cost_report};
pub use task::{TaskIndices, attempts, parameters, task_runs};
pub use traits::{FromProto, FromProtoEnum, ToProto};
pub use user::{grants, user};
pub use waste::{failed_orders, pool_waste};
