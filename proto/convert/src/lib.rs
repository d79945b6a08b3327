//! Conversions between gRPC messages and the types of `yard-core`, for coordinators and agents.
//!
//! - [`ToProto`], [`FromProto`] and [`FromProtoEnum`] convert values that need no context.
//! - Most free functions take the [`State`](yard_core::state::State), to map between ids and names.
//!   For example, [`pool_id`] and [`node_id`] resolve a name in a request to its id.
//! - [`wire`] encodes core types as size-limited CBOR payloads of internal messages.
//! - [`detail`] builds what an agent needs to run an assignment, such as the launch spec.
//! - [`vm_disk`] finds the paths of a pool's VMs that outlive them.
//! - [`instance`] defines the payloads of a service instance's stream.
//! - [`GangLinkEnds`] identifies the two ends of a connection between the shims of a gang.
//! - `limits` has the limits that this crate enforces.
//!
//! A conversion to a message cannot fail. A conversion from a message that can fail returns a
//! [`ConvertError`](yard_proto::convert::ConvertError), which names the field and the valid values.
//!
//! **Invariants:** no generated type reaches `yard-core`; no input causes a panic; this crate does
//! not depend on the scheduler, because the agent links it.
#![forbid(unsafe_code)]

mod checkpoint;
mod checkpoint_size;
mod checkpoint_status;
mod config;
mod diagnosis;
mod egress;
mod enums;
mod event;
mod file_server;
mod gang_link;
mod job;
mod machine;
mod managed_pool;
mod names;
mod node;
mod page;
mod progress;
mod rejection;
mod setup;
mod sharing;
mod spending;
mod stamp;
mod task;
mod traits;
mod user;
mod waste;
mod watchdog;

pub mod detail;
pub mod instance;
mod limits;
pub mod vm_disk;
pub mod wire;

pub use checkpoint::task_checkpoint;
pub use checkpoint_status::{
    job_checkpoint_status, jobs_with_checkpoint_only_on, task_checkpoint_status,
};
pub use config::{
    experiment_to_proto, pool_config_from_proto, pool_to_proto, queue_config_from_proto,
    queue_name, queue_settings_to_proto, queue_to_proto, quota_scope_from_proto,
    quota_scope_to_proto, usage_row_to_proto, workspace_to_proto,
};
pub use diagnosis::{diagnosis_to_proto, last_diagnosis_to_proto, resume_status_to_proto};
pub use event::{event_message, event_to_proto};
pub use file_server::file_server_from_proto;
pub use gang_link::GangLinkEnds;
pub use job::{job_to_proto, mig_profile};
pub use machine::{machine_error_to_proto, machine_to_proto};
pub use managed_pool::{managed_pool_to_proto, provisioning_from_proto};
pub use names::{job_id, node_id, pool_id, queue_id, user_id, workspace_id};
pub use node::{node_details_encoded_len, node_name, node_summary_to_proto, node_to_proto};
pub use page::page_info;
pub use progress::{batch_status, search_status};
pub use setup::{
    SetupCounts, image_to_check, pool_setup_to_proto, setup_counts, setup_from_proto,
    setup_message_for_agent,
};
pub use sharing::{guarantee_to_proto, model_quotas_to_proto, updated_queue_rules};
pub use spending::{
    budget_change_to_proto, budget_period, budget_to_proto, budgets_with_spending, cost_report,
};
pub use task::{TaskIndices, current_attempts, task_parameters, task_runs};
pub use traits::{FromProto, FromProtoEnum, ToProto};
pub use user::{grants_from_proto, user_to_proto};
pub use waste::{failed_orders_to_proto, pool_waste_to_proto};
pub use watchdog::{culprit_to_proto, hang_to_proto};
