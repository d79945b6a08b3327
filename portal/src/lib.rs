//! The web portal and the REST API: `yard ui` for one user, and `yard portal` for a team.
//!
//! Every request reaches the coordinators with its own user's certificate. Roles only decide here
//! which buttons are shown (docs/adr/0076).
//!
//! - `local`, `service`, `config`: the two ways to run; `server`, `tls`: connections
//! - `routes`: the addresses, and the checks of every request; `site`: hosts, origins and cookies
//! - `app`, `sessions`: the user of a request; `sign_in`, `oidc`, `device`: how they sign in
//! - `pages`, `html`, `assets`: the browser's side; `api`: the REST API and its description
//! - `queries`, `actions`, `submit`, `logs`, `files`: what both of them read and change
//! - `notify`: webhooks

#![forbid(unsafe_code)]
// Only Linux has the shared service.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod actions;
mod api;
mod app;
mod assets;
pub mod config;
pub mod device;
mod error;
mod files;
mod html;
mod input;
pub mod local;
mod logs;
#[cfg(target_os = "linux")]
mod notify;
mod oidc;
mod outbound;
mod pages;
mod queries;
mod reasons;
mod routes;
mod server;
#[cfg(target_os = "linux")]
pub mod service;
mod sessions;
mod sign_in;
mod site;
mod submit;
mod tls;

pub use site::PublicUrl;
