//! Maps claims to a user name and roles. The sources are the ID token, and then UserInfo.

use crate::config::OidcConfig;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_proto::v1;

pub(super) fn are_complete(config: &OidcConfig, sources: &[Value]) -> bool {
    [&config.name_claim, &config.groups_claim]
        .into_iter()
        .chain(&config.unix_claim)
        .all(|name| claim(sources, name).is_some())
}

pub(super) fn user(config: &OidcConfig, sources: &[Value]) -> Result<v1::SignInRequest, String> {
    let text = |name: &str| {
        let missing = || format!("the identity provider sent no claim {name}; check oidc.scopes");
        let value = claim(sources, name).ok_or_else(missing)?;
        value.as_str().ok_or_else(|| format!("the claim {name} is {value}, but must be a string"))
    };
    if config.name_claim == "email"
        && claim(sources, "email_verified").is_some_and(|it| it == false || it == "false")
    {
        return Err("your email address is not verified".into());
    }
    let groups = match claim(sources, &config.groups_claim) {
        Some(Value::Array(groups)) => groups.as_slice(),
        Some(group) => std::slice::from_ref(group),
        // Microsoft Entra ID sends a reference instead of a long list.
        None if !sources[0]["_claim_names"][&config.groups_claim].is_null() => {
            return Err(
                "you are in too many groups for a token; an operator can use app roles".into()
            );
        }
        None => &[],
    };
    let own = config.groups.iter().filter(|group| groups.iter().any(|it| *it == group.name));
    let mut roles = BTreeMap::<String, i32>::new();
    for grant in own.flat_map(|group| &group.grants) {
        let role = roles.entry(grant.workspace.clone()).or_default();
        *role = grant.role.max(*role);
    }
    if roles.is_empty() {
        let (user, groups) = (text(&config.name_claim)?, Value::from(groups));
        tracing::info!(user, %groups, "none of this user's groups is in oidc.groups");
    }
    Ok(v1::SignInRequest {
        subject: format!("{} {}", text("iss")?, text("sub")?),
        user: text(&config.name_claim)?.to_ascii_lowercase(),
        unix_login: config.unix_claim.as_deref().map_or(Ok(""), text)?.into(),
        grants: roles.into_iter().map(|(workspace, role)| v1::Grant { workspace, role }).collect(),
        ..Default::default()
    })
}

/// A claim by its name, or by a path such as `realm_access.roles`.
fn claim<'a>(sources: &'a [Value], name: &str) -> Option<&'a Value> {
    sources.iter().find_map(|it| it.get(name).or_else(|| name.split('.').try_fold(it, Value::get)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use serde_json::json;

    #[test]
    fn the_highest_role_of_the_users_groups_counts() {
        let text = "url = 'https://a'\n[oidc]\nissuer = 'https://i'\nclient_id = 'c'\n\
                    name_claim = 'email'\ngroups_claim = 'realm.roles'\n[oidc.groups]\n\
                    a.roles = ['x:operator']\nb.roles = ['x:user']\nc.roles = ['*:viewer']";
        let config = yard_runtime::config::parse(text, "", Config::build).unwrap().oidc.unwrap();
        let token = json!({"iss": "i", "sub": "s", "email": "Ann@example.com"});
        let found =
            user(&config, &[token.clone(), json!({"realm": {"roles": ["a", "b"]}})]).unwrap();
        assert_eq!((&*found.user, &*found.subject), ("ann@example.com", "i s"));
        assert_eq!(
            found.grants,
            [v1::Grant { workspace: "x".into(), role: v1::Role::Operator.into() }]
        );
        assert!(
            user(&config, &[token, json!({"email_verified": false})])
                .unwrap_err()
                .contains("not verified")
        );
    }
}
