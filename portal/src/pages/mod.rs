//! The web pages and their routes. `job_frame`, `runs` and `timeline` render parts of pages.

mod compare;
mod experiments;
mod job;
mod job_frame;
mod jobs;
mod logs;
mod nodes;
mod outputs;
mod overview;
mod pools;
mod runs;
mod submit;
mod timeline;
mod usage;

use crate::app::App;
use axum::Router;
use axum::routing::get;
use std::sync::Arc;

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/", get(overview::page))
        .route("/jobs", get(jobs::page))
        .route("/jobs/{id}", get(job::page))
        .route("/jobs/{id}/logs", get(logs::page))
        .route("/jobs/{id}/outputs", get(outputs::page))
        .route("/jobs/{id}/spec", get(job::spec))
        .route("/submit", get(submit::page).post(submit::post))
        .route("/compare", get(compare::page))
        .route("/experiments", get(experiments::list))
        .route("/experiments/{name}", get(experiments::page))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{name}", get(nodes::page))
        .route("/pools", get(pools::list))
        .route("/pools/{name}", get(pools::page))
        .route("/usage", get(usage::page))
}
