//! `yard user`: users and their roles.

use super::{credentials, owned_jobs, quotas};
use crate::args::{QuotaArgs, RoleName, UserArgs, UserCommand};
use crate::command::queues_and_workspaces::print_single_row;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use yard_client::Client;
use yard_present::view::access;
use yard_present::{text, view};
use yard_proto::v1;
use yard_proto::v1::limit_scope::What as QuotaScope;
use yard_sdk::pages::Rows;

/// Runs a subcommand of `yard user`.
pub(crate) async fn user(session: &Session, command: &UserCommand) -> Result<u8, Failure> {
    match command {
        UserCommand::Ls => ls(session).await?,
        UserCommand::Show { user } => show(session, user.as_deref()).await?,
        UserCommand::Add(args) => add(session, args).await?,
        UserCommand::Set { user, quotas: quota_args } => set(session, user, quota_args).await?,
        UserCommand::Disable { user } => set_disabled(session, user, /* disabled */ true).await?,
        UserCommand::Enable { user } => set_disabled(session, user, /* disabled */ false).await?,
        UserCommand::Credential(args) => credentials::create(session, args).await?,
        UserCommand::Revoke { user, credential: Some(credential_file) } => {
            credentials::revoke(session, &get_user(session, user).await?, credential_file).await?;
        }
        UserCommand::Revoke { user, credential: None } => {
            // Revokes all of the user's certificates and unused tokens, not only those for CI.
            let request = v1::RevokeRequest { user: user.clone(), ..Default::default() };
            session.client.revoke(request).await?;
            print_message(&format!(
                "all certificates and unused tokens of {user} revoked; create a new login token \
                 with `yard user invite {user}`"
            ));
            owned_jobs::note_unaffected_jobs(session, user).await;
        }
        UserCommand::Sso(args) => super::sso::run(session, args).await?,
        UserCommand::Invite { user, life: lifetime } => {
            let request = v1::CreateLoginTokenRequest {
                user: user.clone(),
                life_ms: lifetime.ms(),
                ..v1::CreateLoginTokenRequest::default()
            };
            let response = session.client.call(request).await?;
            print_token(session, response.token, response.expires_wall_ms)?;
        }
    }
    Ok(0)
}

/// Prints a single-use token, with a note that it cannot be shown again.
pub(super) fn print_token(
    session: &Session,
    token: Option<v1::Secret>,
    expires_wall_ms: u64,
) -> Result<(), Failure> {
    let token_text = token.unwrap_or_default().text;
    session.print_item(&view::admin::expiring_token_item(&token_text, expires_wall_ms))?;
    let expiry = text::timestamp(expires_wall_ms);
    print_message(&format!(
        "note: the token can be used once, expires at {expiry}, and cannot be shown again"
    ));
    Ok(())
}

/// Lists all users, in the order of their ids.
pub(super) async fn list_users(client: &Client) -> Result<Vec<v1::User>, Failure> {
    let Rows { rows: users, .. } = fetch_all_pages(|page| async move {
        let response = client.users(v1::ListUsersRequest { page: Some(page) }).await?;
        Ok((response.users, response.page))
    })
    .await?;
    Ok(users)
}

async fn ls(session: &Session) -> Result<(), Failure> {
    session.print_list(&view::admin::user_listing(&list_users(&session.client).await?))
}

/// Fetches a user by name.
pub(super) async fn get_user(session: &Session, name: &str) -> Result<v1::User, Failure> {
    let result = session.client.user(v1::GetUserRequest { user: name.to_string() }).await;
    let response = result.map_err(|error| match Failure::from(error) {
        mut failure if failure.exit_code == exit::NOT_FOUND => {
            let hint = "check the name with `yard user ls`; only cluster-wide operators and admins \
                        can see or change other users";
            failure.fix = hint.into();
            failure
        }
        failure => failure,
    })?;
    Ok(response.user.unwrap_or_default())
}

async fn show(session: &Session, name: Option<&str>) -> Result<(), Failure> {
    let user = match name {
        Some(name) => get_user(session, name).await?,
        None => session.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default(),
    };
    let quota_lines = view::quota::Quotas::of_user(&user).lines_with_usage();
    let details = view::sso::user_lines(&user) + &quota_lines;
    print_single_row(session, view::admin::user_listing(std::slice::from_ref(&user)), &details)
}

async fn add(session: &Session, args: &UserArgs) -> Result<(), Failure> {
    let name = &args.user;
    let role = args.role.unwrap_or(RoleName::User);
    // A cluster-wide user could read the secrets of every workspace, including later ones.
    let joins_default = args.workspace.is_empty() && role == RoleName::User;
    let scopes = if joins_default { vec!["default".into()] } else { role_scopes(args) };
    let request = v1::AddUserRequest {
        user: name.clone(),
        unix_login: args.unix.clone().unwrap_or_default(),
        grants: grants_with_role(&[], &scopes, role),
        ..v1::AddUserRequest::default()
    };
    session.client.add_user(request.clone()).await?;
    print_message(&format!(
        "user {name} added; create a login token with `yard user invite {name}`"
    ));
    print_message(&access::roles_line(name, &request.grants));
    warn_about_unix_account(session, name).await;
    Ok(())
}

async fn set(session: &Session, args: &UserArgs, quota_args: &QuotaArgs) -> Result<(), Failure> {
    let name = &args.user;
    let scopes = role_scopes(args);
    if !args.workspace.is_empty() && args.role.is_none() {
        let fix = "add --role ROLE, or --role none; --unix and quotas apply in all workspaces";
        return Err(Failure::usage("--workspace needs --role", fix));
    }
    let changes_access = args.unix.is_some() || args.role.is_some();
    if !changes_access && !quotas::has_quota_flag(quota_args) {
        let fix = "give --role, --unix, or a quota such as --jobs-max";
        return Err(Failure::usage("nothing to change", fix));
    }
    let old_user = get_user(session, name).await?;
    if args.role == Some(RoleName::None) {
        check_role_removal(&old_user, &scopes)?;
    }
    // Operators may change quotas, but only admins may change roles and Unix accounts. So call
    // `set_access` only if it is needed.
    if changes_access {
        set_access(session, args, &old_user).await?;
    } else {
        print_message(&access::roles_line(name, &old_user.grants));
    }
    let old_quota = old_user.limit;
    quotas::update_quota(session, QuotaScope::Owner(name.clone()), old_quota, quota_args).await?;
    print_message(&format!("user {name} updated"));
    Ok(())
}

/// Changes a user's roles and Unix account, and reports the consequences.
async fn set_access(
    session: &Session,
    args: &UserArgs,
    old_user: &v1::User,
) -> Result<(), Failure> {
    let name = &args.user;
    let scopes = role_scopes(args);
    let grants = match args.role {
        Some(role) => grants_with_role(&old_user.grants, &scopes, role),
        None => old_user.grants.clone(),
    };
    let request = v1::SetUserRequest {
        user: name.clone(),
        unix_login: args.unix.clone().unwrap_or_else(|| old_user.unix_login.clone()),
        grants: grants.clone(),
        ..v1::SetUserRequest::default()
    };
    session.client.set_user(request).await?;
    print_message(&access::roles_line(name, &grants));
    if args.role.is_some() {
        for warning in access::role_change_warnings(name, &old_user.grants, &grants, &scopes) {
            print_message(&format!("warning: {warning}"));
        }
        owned_jobs::note_unauthorized_jobs(session, name, &grants).await?;
    }
    warn_about_unix_account(session, name).await;
    Ok(())
}

/// The workspaces that `--role` applies to. The empty name stands for the whole cluster.
fn role_scopes(args: &UserArgs) -> Vec<String> {
    if args.workspace.is_empty() { vec![String::new()] } else { args.workspace.clone() }
}

/// Replaces the role in each of `scopes` by `role`. [`RoleName::None`] removes it.
fn grants_with_role(
    current_grants: &[v1::Grant],
    scopes: &[String],
    role: RoleName,
) -> Vec<v1::Grant> {
    let role = match role {
        RoleName::Viewer => Some(v1::Role::Viewer),
        RoleName::User => Some(v1::Role::User),
        RoleName::Operator => Some(v1::Role::Operator),
        RoleName::Admin => Some(v1::Role::Admin),
        RoleName::None => None,
    };
    let other_grants =
        current_grants.iter().filter(|grant| !scopes.contains(&grant.workspace)).cloned();
    let new_grant =
        |scope: &String| Some(v1::Grant { workspace: scope.clone(), role: role?.into() });
    let mut grants: Vec<v1::Grant> =
        other_grants.chain(scopes.iter().filter_map(new_grant)).collect();
    grants.sort_by(|first, second| first.workspace.cmp(&second.workspace));
    grants.dedup();
    grants
}

/// Rejects the removal of a role that the user does not have: another role was probably meant.
fn check_role_removal(user: &v1::User, scopes: &[String]) -> Result<(), Failure> {
    let has_role_in = |scope: &&String| user.grants.iter().any(|grant| grant.workspace == **scope);
    let missing_role = match scopes.iter().find(|scope| !has_role_in(scope)).map(String::as_str) {
        None => return Ok(()),
        Some("") => "cluster-wide role".into(),
        Some(workspace) => format!("role of their own in workspace {workspace}"),
    };
    let name = &user.name;
    let roles = access::roles_line(&user.name, &user.grants);
    let fix = "name the role's workspace with --workspace, or omit that for the cluster-wide role";
    Err(Failure::new(
        exit::NOT_FOUND,
        format!("{name} has no {missing_role} to remove; {roles}"),
        fix,
    ))
}

/// Warns if a user has no Unix account, or shares it with another user.
async fn warn_about_unix_account(session: &Session, name: &str) {
    // Ignore errors: the change has succeeded, even if the caller may no longer list users.
    let users = list_users(&session.client).await.unwrap_or_default();
    let Some(user) = users.iter().find(|user| user.name == name) else { return };
    let missing_account_warning = access::missing_account_warning(user);
    if let Some(warning) =
        missing_account_warning.or_else(|| access::shared_account_warning(user, &users))
    {
        print_message(&format!("warning: {warning}"));
    }
}

async fn set_disabled(session: &Session, name: &str, disabled: bool) -> Result<(), Failure> {
    let request = v1::DisableUserRequest { user: name.to_string(), disabled, ..Default::default() };
    session.client.disable_user(request).await?;
    if disabled {
        print_message(&format!("user {name} disabled"));
        let no_grants = &[];
        return owned_jobs::note_unauthorized_jobs(session, name, no_grants).await;
    }
    print_message(&format!(
        "user {name} enabled; create a login token with `yard user invite {name}`"
    ));
    print_message(&access::roles_line(name, &get_user(session, name).await?.grants));
    owned_jobs::note_held_jobs(session, name).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_replaces_only_the_role_in_its_scope() {
        let grant = |workspace: &str, role: v1::Role| v1::Grant {
            workspace: workspace.into(),
            role: role.into(),
        };
        let cluster_wide_user = grant("", v1::Role::User);
        let team_admin = grant("team", v1::Role::Admin);
        let current_grants = [cluster_wide_user.clone(), team_admin.clone()];
        let grants_after_setting = |scopes: &[&str], role| {
            grants_with_role(
                &current_grants,
                &scopes.iter().map(ToString::to_string).collect::<Vec<_>>(),
                role,
            )
        };
        let operator = grant("", v1::Role::Operator);
        assert_eq!(grants_after_setting(&[""], RoleName::Operator), [operator, team_admin.clone()]);
        assert_eq!(grants_after_setting(&[""], RoleName::None), [team_admin]);
        let viewer = grant("team", v1::Role::Viewer);
        assert_eq!(
            grants_after_setting(&["team", "team"], RoleName::Viewer),
            [cluster_wide_user.clone(), viewer]
        );
        assert_eq!(grants_after_setting(&["team"], RoleName::None), [cluster_wide_user]);
    }
}
