//! The web portal and the REST API: `yard ui` for one user, and `yard portal` for a team.
//!
//! Every request calls the coordinators with the certificate of its own user, so the coordinators
//! authorize it. The portal uses roles only to choose which buttons to show (docs/adr/portal.md).
//!
//! - `local`: `yard ui`; `service`, `config`: `yard portal`
//! - `dev_providers`: how `yard ui` starts the providers of a `yard dev` cluster
//! - `server`, `tls`: incoming connections; `outbound`: outgoing HTTP requests
//! - `routes`: the router, and the checks of every request; `site`: hosts, origins and cookies
//! - `forms`, `form_answers`: run each posted form once, and keep its input after an error
//! - `input`, `error`: request parameters, and errors with their HTTP status
//! - `app`, `sessions`: the user of a request; `sign_in`, `oidc`: signing in with a browser;
//!   `device`: the OAuth device flow of `yard login`
//! - `pages`, `html`, `assets`: the web pages; `api`: the REST API and its OpenAPI document
//! - `queries`, `actions`, `submit`, `logs`, `files`: the operations that pages and the API share
//! - `adjust`: changing the limits and the priority of a job
//! - `job_file`: job files as YAML and as a form; `cloning`: editable copies of jobs
//! - `wait_reasons`, `row_details`: cached details of table rows, fetched in the background
//! - `file_part`: reads a part of a file; `preview`: turns the start of a file into text or a table
//! - `python`: the jobs and the values of the Python SDK; `item_results`: the result of each item
//!   of a map or a batch scoring job; `outcomes`: an array's progress, by outcome
//! - `pools`: creating, editing and deleting pools; `quotas`: the GPUs that quotas still allow
//! - `access`: the roles that pages need; `coordinator_check`: which coordinators respond
//! - `notify`: webhooks; `webhook_payload`: their JSON, which the OpenAPI document also describes

#![forbid(unsafe_code)]
// `yard portal` runs only on Linux, so the code that only it uses is dead on other systems.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod access;
mod actions;
mod adjust;
mod api;
mod app;
mod assets;
mod cloning;
pub mod config;
mod coordinator_check;
mod dev_providers;
pub mod device;
mod error;
mod file_part;
mod files;
mod form_answers;
mod forms;
mod html;
mod input;
mod item_results;
mod job_file;
pub mod local;
mod logs;
#[cfg(target_os = "linux")]
mod notify;
mod oidc;
mod outbound;
mod outcomes;
mod pages;
mod pools;
mod preview;
mod python;
mod queries;
mod quotas;
mod routes;
mod row_details;
mod server;
#[cfg(target_os = "linux")]
pub mod service;
mod sessions;
mod sign_in;
mod site;
mod submit;
mod tls;
mod wait_reasons;
mod webhook_payload;

pub use site::PublicUrl;
