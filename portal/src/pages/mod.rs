//! The web pages and their routes. Some modules render only parts of pages: `job_frame` (a job's
//! title and tabs), `job_actions` and `job_buttons` (its actions), `runs` (leaderboards and
//! curves), `timeline` (a task's attempts), `item_cards` (results of items) and the `*_card`
//! modules. `job_focus` chooses the task that a tab opens.
//!
//! Charts: `task_charts` (the metrics and resource use of a task), `metric_browser` (a filtered
//! page of charts), `metric_curves` (reads curves), `metric_names` (their order and groups),
//! `metric_csv` (their export) and `compare_table` (the differences between runs).
//!
//! A *run* is one task of an array, or a job that is not an array.

mod admin;
mod checkpoint_card;
mod compare;
mod compare_table;
mod experiments;
mod goodput_card;
mod item_cards;
mod job;
mod job_actions;
mod job_buttons;
mod job_focus;
mod job_frame;
mod jobs;
mod logs;
mod metric_browser;
mod metric_csv;
mod metric_curves;
mod metric_names;
mod nodes;
mod outputs;
mod overview;
mod runs;
mod stacks_card;
mod submit;
mod task_charts;
mod timeline;
mod usage;

use crate::app::App;
use axum::Router;
use axum::routing::get;
use std::sync::Arc;

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/", get(overview::page))
        .route("/jobs", get(jobs::page).post(jobs::change_selected_jobs))
        .route("/jobs/{id}", get(job::summary_page))
        .route("/jobs/{id}/logs", get(logs::page))
        .route("/jobs/{id}/outputs", get(outputs::page))
        .route("/jobs/{id}/preview", get(outputs::page))
        .route("/jobs/{id}/image", get(outputs::image))
        .route("/jobs/{id}/spec", get(job::spec_page))
        .route("/submit", get(submit::page).post(submit::handle_post))
        .route("/jobs/metrics.csv", get(metric_csv::download))
        .route("/compare", get(compare::page))
        .route("/experiments", get(experiments::list_page))
        .route("/experiments/{name}", get(experiments::detail_page))
        .route("/nodes", get(nodes::list_page))
        .route("/nodes/{name}", get(nodes::detail_page))
        .merge(admin::routes())
        .route("/usage", get(usage::page))
        .route("/costs", get(usage::costs_page))
}
