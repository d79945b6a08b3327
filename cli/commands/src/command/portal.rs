//! `yard ui`, and access to the shared portal: links, API tokens and single sign-on.

use crate::args::{Global, UiArgs};
use crate::failure::{Failure, exit};
use crate::output::{put, say};
use crate::session::Session;
use schemars::JsonSchema;
use serde::Serialize;
use yard_common::limits::SESSION_LIFE_MS;
use yard_common::spec::time::DurationMs;
use yard_portal::device::{self, Approval};
use yard_present::json::to_value;
use yard_present::output::Item;
use yard_present::{text, view};
use yard_proto::v1;
use yard_runtime::identity::Credential;
use yard_sdk::context::Environment;

const DAY_MS: u64 = 86_400_000;

/// The JSON of a single-use link that signs in to the portal.
#[derive(Serialize, JsonSchema)]
struct PortalLink {
    /// The link.
    url: String,
    /// When it expires.
    expires_wall_ms: u64,
}

pub(super) async fn ui(session: &Session, args: &UiArgs) -> Result<u8, Failure> {
    let user = session.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
    let (url, serving) = yard_portal::local::listen(session, args.port, args.url.clone()).await?;
    say(&format!("this address signs you in as {}, so keep it private; Ctrl-C stops", user.name));
    put(&format!("{url}\n"))?;
    let _page = (!args.no_browser).then(|| super::notebook::open(&url));
    let mut interrupts = super::run::interrupts()?;
    tokio::select! {
        never = serving => match never {},
        _ = interrupts.recv() => Ok(0),
    }
}

pub(super) async fn link(session: &Session) -> Result<u8, Failure> {
    let answer = session_token(session, DAY_MS).await?;
    if answer.portal_url.is_empty() {
        let fix = "use `yard ui`, or ask an admin to run `yard service add portal --kind portal`";
        return Err(Failure::new(exit::NOT_FOUND, "this cluster has no shared portal", fix));
    }
    let url = format!("{}login#{}", answer.portal_url, answer.token.unwrap_or_default().text);
    let value = to_value(PortalLink { url: url.clone(), expires_wall_ms: answer.expires_wall_ms });
    session.show(&Item::new("PortalLink", url.clone(), value, url + "\n"))?;
    say(&format!("note: the link works once, until {}", text::moment(answer.expires_wall_ms)));
    Ok(0)
}

pub(super) async fn token(
    session: &Session,
    global: &Global,
    life: Option<DurationMs>,
) -> Result<u8, Failure> {
    let (_, options) = super::local::client_options(global, &Environment::of_process())?;
    let identity = match (options.identity.peer().is_renewable(), life) {
        (true, _) => {
            let answer = session_token(session, life.map_or(DAY_MS, DurationMs::ms)).await?;
            yard_client::login_at_any(&options.addresses, &answer.token.unwrap_or_default().text)
                .await?
                .identity
        }
        (false, None) => options.identity,
        (false, Some(_)) => {
            let message = "cannot choose a lifetime: the token expires together with your login";
            return Err(Failure::usage(message, "omit --life"));
        }
    };
    let expires_wall_ms = identity.peer().not_after_wall_ms;
    session.show(&view::admin::token(
        &Credential { addresses: options.addresses, identity }.reveal(),
        expires_wall_ms,
    ))?;
    say(&format!(
        "note: anyone with this token can act as you until {}",
        text::moment(expires_wall_ms)
    ));
    Ok(0)
}

async fn session_token(session: &Session, life_ms: u64) -> Result<v1::SessionToken, Failure> {
    if !SESSION_LIFE_MS.contains(&life_ms) {
        let message = format!("--life {} is out of range", text::duration(life_ms));
        return Err(Failure::usage(message, "give a lifetime from 1m to 30d"));
    }
    Ok(session
        .client
        .session_token(v1::CreateSessionTokenRequest { life_ms, ..Default::default() })
        .await?)
}

/// Gets a login token through the identity provider of the portal at this address.
pub(super) async fn authorize(address: &str) -> Result<Approval, Failure> {
    let fix = "give a portal's URL, or a coordinator's HOST:PORT followed by a token";
    let url = address.parse().map_err(|why| {
        Failure::usage(format!("cannot log in at {address} without a token: {why}"), fix)
    })?;
    let show = |prompt: &device::Prompt| {
        let page = prompt.verification_uri_complete.as_ref().unwrap_or(&prompt.verification_uri);
        say(&format!("open {page}\nand confirm the code {}; waiting", prompt.user_code));
    };
    let approval = device::authorize(&url, show).await?;
    for warning in &approval.warnings {
        say(&format!("warning: {}", text::harmless(warning)));
    }
    Ok(approval)
}
