//! The pages for pools, quotas, users and the cluster, and their routes. A new first path segment
//! also belongs in `site::UNRESERVED_SEGMENTS` and in `html::navigation`.
//!
//! - `pools`, `pool_vms`, `pool_form`, `pool_deletion`: pools and their budgets
//! - `quotas`, `fair_share`, `queues`, `reservations`: how teams share the cluster
//! - `cluster`, `events`, `audit`: the cluster's health and history
//! - `users`, `volumes`, `token`: users, workspaces, their volumes and secrets, and API tokens
//! - `data`, `secrets`: named data, and personal secrets
//! - `parts`: small parts that these pages share

mod audit;
mod cluster;
mod data;
mod events;
mod fair_share;
mod parts;
mod pool_deletion;
mod pool_form;
mod pool_vms;
mod pools;
mod queues;
mod quotas;
mod reservations;
mod secrets;
mod token;
mod users;
mod volumes;

pub(super) use pools::pool_link;

use crate::app::App;
use axum::Router;
use axum::routing::{get, post};
use std::sync::Arc;

pub(super) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/pools", get(pools::list_page))
        .route("/pools/_new", get(pool_form::new_page).post(pool_form::handle_create))
        .route("/pools/{name}", get(pools::detail_page))
        .route("/pools/{name}/edit", get(pool_form::edit_page).post(pool_form::handle_edit))
        .route("/pools/{name}/stop", post(pool_deletion::handle_stop))
        .route("/pools/{name}/delete", get(pool_deletion::page).post(pool_deletion::handle_delete))
        .route("/quotas", get(quotas::page))
        .route("/queues", get(queues::list_page))
        .route("/queues/{name}", get(queues::detail_page))
        .route("/reservations", get(reservations::page))
        .route("/cluster", get(cluster::page))
        .route("/events", get(events::page))
        .route("/audit", get(audit::page))
        .route("/users", get(users::users_page))
        .route("/workspaces", get(users::workspaces_page))
        .route("/volumes", get(volumes::page))
        .route("/data", get(data::page))
        .route("/data/delete", post(data::handle_delete))
        .route("/secrets", get(secrets::page).post(secrets::handle_set))
        .route("/secrets/delete", post(secrets::handle_delete))
        .route("/token", get(token::page).post(token::handle_post))
}
