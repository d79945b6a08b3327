//! `sacctmgr`: lists the accounts of the calling user, which are the workspaces they can submit to.

use crate::failure::Failure;
use crate::program::{Program, print, unix_login};
use crate::session::Session;
use crate::status::accounting_fields::{Style, render_cells};
use crate::syntax::getopt::CommandLine;
use std::collections::BTreeSet;
use yard_proto::v1;

pub(super) const OPTIONS: &str =
    "associations|s immediate|i noheader|n parsable|p parsable2|P quiet|Q";

/// The width of the account column, if the query gives none.
const DEFAULT_WIDTH: i32 = 10;

/// The one supported query: `list user [NAME] format=account[%WIDTH]`.
#[derive(Debug)]
struct AccountQuery {
    user: Option<String>,
    width: i32,
}

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    let query = parse_query(&line.operands).ok_or_else(|| {
        Failure::error(format!("\"{}\" is not supported", line.operands.join(" ")))
            .hint("the only query is `list user NAME format=account`; see also `yard user`")
    })?;
    let session = Session::open(Program::Sacctmgr, line.value("clusters")).await?;
    let user =
        session.cluster.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
    let is_caller = query.user.is_none_or(|name| {
        [unix_login(), user.name.clone(), user.unix_login.clone()].contains(&name)
    });
    let accounts =
        if is_caller { workspaces_open_to(&session, &user).await? } else { BTreeSet::new() };
    let style = match (line.has("parsable"), line.has("parsable2")) {
        (false, false) => Style::Aligned,
        (_, omits_final_delimiter) => {
            Style::Delimited { delimiter: "|", has_final_delimiter: !omits_final_delimiter }
        }
    };
    let header = (!line.has("noheader")).then(|| "Account".to_string());
    print(&String::from_iter(
        header.into_iter().chain(accounts).map(|text| render_cells(&[(text, query.width)], style)),
    ));
    Ok(0)
}

fn parse_query(operands: &[String]) -> Option<AccountQuery> {
    let [command, entity, conditions @ ..] = operands else { return None };
    let is_one_of =
        |word: &str, names: &[&str]| names.iter().any(|name| word.eq_ignore_ascii_case(name));
    let mut user = None;
    // `None` until `format=account` is seen. A query without it is not supported.
    let mut account_column_width = None;
    for condition in conditions.iter().filter(|word| !is_one_of(word, &["where", "withassoc"])) {
        match condition.split_once('=') {
            Some((key, format)) if is_one_of(key, &["format"]) => {
                let (field, field_width) = format.split_once('%').unwrap_or((format, ""));
                account_column_width = is_one_of(field, &["account"])
                    .then(|| field_width.parse().unwrap_or(DEFAULT_WIDTH));
            }
            Some((key, name)) if is_one_of(key, &["name", "names", "user", "users"]) => {
                user = Some(name.into())
            }
            Some(_) => return None,
            None => user = Some(condition.clone()),
        }
    }
    let is_supported = is_one_of(command, &["list", "show"])
        && is_one_of(entity, &["user", "users", "assoc", "associations"]);
    is_supported.then_some(AccountQuery { user, width: account_column_width? })
}

/// The names of the workspaces to which `user` may submit jobs.
async fn workspaces_open_to(
    session: &Session,
    user: &v1::User,
) -> Result<BTreeSet<String>, Failure> {
    let grants = user.grants.iter().filter(|grant| grant.role() != v1::Role::Viewer);
    let granted: BTreeSet<String> = grants.map(|grant| grant.workspace.clone()).collect();
    // An empty name stands for all workspaces.
    if !granted.contains("") {
        return Ok(granted);
    }
    let list_page = |page| async move {
        let response = session
            .cluster
            .client
            .workspaces(v1::ListWorkspacesRequest { page: Some(page) })
            .await?;
        Ok((response.workspaces, response.page))
    };
    Ok(session.list(list_page).await?.into_iter().map(|workspace| workspace.name).collect())
}
