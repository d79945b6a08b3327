//! Users of the cluster.

use super::limits;
use crate::args::{LimitArgs, RoleName, UserArgs, UserCommand};
use crate::command::admin::show_one;
use crate::failure::Failure;
use crate::output::say;
use crate::session::{Session, all_pages};
use yard_client::Client;
use yard_present::{text, view};
use yard_proto::v1;
use yard_proto::v1::limit_scope::What;
use yard_sdk::pages::Rows;

/// Does what the command line says.
pub(crate) async fn user(session: &Session, command: &UserCommand) -> Result<u8, Failure> {
    match command {
        UserCommand::Ls => ls(session).await?,
        UserCommand::Show { user } => show(session, user.as_deref()).await?,
        UserCommand::Add(args) => {
            let role = args.role.unwrap_or(RoleName::User);
            let request = v1::AddUserRequest {
                user: args.user.clone(),
                unix_login: args.unix.clone().unwrap_or_default(),
                grants: vec![everywhere(role)],
                ..v1::AddUserRequest::default()
            };
            session.client.add_user(request).await?;
            let name = &args.user;
            say(&format!("user {name} added; create a login token with `yard user invite {name}`"));
        }
        UserCommand::Set { user, limits } => set(session, user, limits).await?,
        UserCommand::Disable { user } => disable(session, user, true).await?,
        UserCommand::Enable { user } => disable(session, user, false).await?,
        UserCommand::Revoke { user } => {
            let request = v1::RevokeRequest { user: user.clone(), ..Default::default() };
            session.client.revoke(request).await?;
            say(&format!(
                "credentials of {user} revoked; create a new login token with `yard user \
                 invite {user}`"
            ));
        }
        UserCommand::Invite { user, life } => {
            let request = v1::CreateLoginTokenRequest {
                user: user.clone(),
                life_ms: life.ms(),
                ..v1::CreateLoginTokenRequest::default()
            };
            let answer = session.client.login_token(request).await?;
            print_token(session, answer.token, answer.expires_wall_ms)?;
        }
    }
    Ok(0)
}

/// Prints a token, which is shown once.
pub(super) fn print_token(
    session: &Session,
    token: Option<v1::Secret>,
    expires_wall_ms: u64,
) -> Result<(), Failure> {
    let text = token.unwrap_or_default().text;
    session.show(&view::admin::token(&text, expires_wall_ms))?;
    let ends = text::moment(expires_wall_ms);
    say(&format!("note: the token can be used once, expires at {ends}, and cannot be shown again"));
    Ok(())
}

/// Everybody, in the order of their numbers.
pub(super) async fn all(client: &Client) -> Result<Vec<v1::User>, Failure> {
    let Rows { rows: users, .. } = all_pages(|page| async move {
        let answer = client.users(v1::ListUsersRequest { page: Some(page) }).await?;
        Ok((answer.users, answer.page))
    })
    .await?;
    Ok(users)
}

async fn ls(session: &Session) -> Result<(), Failure> {
    session.list(&view::admin::users(&all(&session.client).await?))
}

async fn get(session: &Session, name: &str) -> Result<v1::User, Failure> {
    let answer = session.client.user(v1::GetUserRequest { user: name.to_string() }).await?;
    Ok(answer.user.unwrap_or_default())
}

async fn show(session: &Session, name: Option<&str>) -> Result<(), Failure> {
    let user = match name {
        Some(name) => get(session, name).await?,
        None => session.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default(),
    };
    let quotas = view::admin::quota_line("quota", user.limit.as_ref());
    show_one(session, view::admin::users(std::slice::from_ref(&user)), &quotas)
}

async fn set(session: &Session, args: &UserArgs, limits: &LimitArgs) -> Result<(), Failure> {
    let is_other = args.unix.is_some() || args.role.is_some();
    if !is_other && !limits::is_named(limits) {
        let fix = "give --role, --unix, or a quota such as --jobs-max";
        return Err(Failure::usage("nothing to change", fix));
    }
    let present = get(session, &args.user).await?;
    let limit = present.limit;
    // Operators may change bounds, and admins alone the rest.
    if is_other {
        let request = v1::SetUserRequest {
            user: args.user.clone(),
            unix_login: args.unix.clone().unwrap_or_else(|| present.unix_login.clone()),
            grants: new_grants(present.grants, args.role),
            ..v1::SetUserRequest::default()
        };
        session.client.set_user(request).await?;
    }
    limits::change(session, What::Owner(args.user.clone()), limit, limits).await?;
    say(&format!("user {} updated", args.user));
    Ok(())
}

/// The grants with another role in the whole cluster; those of workspaces stay.
fn new_grants(present: Vec<v1::Grant>, role: Option<RoleName>) -> Vec<v1::Grant> {
    let Some(role) = role else { return present };
    let of_workspaces = present.into_iter().filter(|grant| !grant.workspace.is_empty());
    std::iter::once(everywhere(role)).chain(of_workspaces).collect()
}

fn everywhere(role: RoleName) -> v1::Grant {
    let role = match role {
        RoleName::Viewer => v1::Role::Viewer,
        RoleName::User => v1::Role::User,
        RoleName::Operator => v1::Role::Operator,
        RoleName::Admin => v1::Role::Admin,
    };
    v1::Grant { workspace: String::new(), role: role.into() }
}

async fn disable(session: &Session, name: &str, disabled: bool) -> Result<(), Failure> {
    let request = v1::DisableUserRequest { user: name.to_string(), disabled, ..Default::default() };
    session.client.disable_user(request).await?;
    let message = match disabled {
        true => format!("user {name} disabled"),
        false => {
            format!("user {name} enabled; create a login token with `yard user invite {name}`")
        }
    };
    say(&message);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_role_leaves_workspaces_alone() {
        let of_team = v1::Grant { workspace: "team".into(), role: v1::Role::Admin.into() };
        let present = vec![everywhere(RoleName::User), of_team.clone()];
        assert_eq!(new_grants(present.clone(), None), present);
        let new = new_grants(present, Some(RoleName::Operator));
        assert_eq!(new, [everywhere(RoleName::Operator), of_team]);
    }
}
