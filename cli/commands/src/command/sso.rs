//! `yard user sso`: links a user to an account of the portal's identity provider.

use crate::args::SsoArgs;
use crate::failure::Failure;
use crate::output::say;
use crate::session::Session;
use yard_client::{ClientError, UNIMPLEMENTED};
use yard_present::{text, view};
use yard_proto::v1;

pub(super) async fn run(session: &Session, args: &SsoArgs) -> Result<(), Failure> {
    let name = &args.user;
    if args.off {
        set(session, name, v1::Sso::Unspecified).await?;
        say(&format!("{name} is unlinked; to end current sign-ins: yard user revoke {name}"));
        return Ok(());
    }
    let (sso, roles) = if args.groups {
        (v1::Sso::Groups, "each sign-in replaces their roles by those of their groups")
    } else {
        (v1::Sso::Local, "their groups do not change their roles")
    };
    let request = v1::LinkSsoRequest {
        user: name.clone(),
        sso: sso.into(),
        subject: args.subject.clone().unwrap_or_default(),
        issuer: args.issuer.clone().unwrap_or_default(),
        life_ms: args.life.ms(),
        ..Default::default()
    };
    let previous = super::users::get(session, name).await?;
    let answer = match session.client.link_sso(request).await {
        // An older coordinator would link any other user by name.
        Err(ClientError::Refused(refusal))
            if refusal.status == UNIMPLEMENTED
                && args.subject.is_none()
                && previous.sso() != v1::Sso::Unspecified =>
        {
            set(session, name, sso).await?;
            say(&format!("{name} has single sign-on, and {roles}"));
            say("warning: these coordinators let a name claim a user who has not signed in yet; \
                 upgrade them");
            return Ok(());
        }
        answer => answer?,
    };
    if answer.token.is_some() {
        session.show(&view::sso::link(&answer))?;
        say(&format!(
            "send this privately to {name}: the account that signs in with it becomes {name}, and \
             {roles}\nnote: it works once, until {}",
            text::moment(answer.expires_wall_ms)
        ));
    } else {
        say(&format!("{name} is linked to {}; {roles}", view::sso::account(&answer.sso_subject)));
        if args.subject.is_none() {
            say(&format!(
                "note: for a link to another account, first run: yard user sso {name} --off"
            ));
        } else if !previous.sso_subject.is_empty() && previous.sso_subject != answer.sso_subject {
            say(&format!(
                "note: this replaces {}; to end its sign-ins: yard user revoke {name}",
                view::sso::account(&previous.sso_subject)
            ));
        }
    }
    if let Some(warning) = view::sso::portal_warning(&answer) {
        say(&format!("warning: {warning}"));
    }
    Ok(())
}

async fn set(session: &Session, name: &str, sso: v1::Sso) -> Result<(), Failure> {
    let request = v1::SetSsoRequest { user: name.into(), sso: sso.into(), ..Default::default() };
    session.client.set_sso(request).await?;
    Ok(())
}
