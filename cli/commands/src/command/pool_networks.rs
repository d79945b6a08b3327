//! `--allow-networks` and `--deny-networks`.

use crate::args::PoolArgs;
use crate::failure::Failure;
use crate::output::say;
use crate::session::{Session, all_pages};
use yard_common::egress::{Cidr, Policy};
use yard_proto::v1;

/// The restrictions with the named flags applied; none: they do not change.
pub(super) fn changed(
    present: Option<v1::PoolNetworks>,
    args: &PoolArgs,
) -> Result<Option<v1::PoolNetworks>, Failure> {
    if args.allow_networks.is_none() && args.deny_networks.is_none() {
        return Ok(None);
    }
    let present = present.unwrap_or_default();
    let allow = args.allow_networks.as_ref().map_or(Ok(present.allow), |it| parse("allow", it))?;
    let deny = args.deny_networks.as_ref().map_or(Ok(present.deny), |it| parse("deny", it))?;
    if let Some(both) = allow.iter().find(|it| deny.contains(it)) {
        return Err(Failure::usage(
            format!("{both} is both allowed and denied"),
            "remove it from one list",
        ));
    }
    Ok(Some(v1::PoolNetworks { allow, deny }))
}

fn parse(kind: &str, list: &[String]) -> Result<Vec<String>, Failure> {
    let entries = list.iter().flat_map(|it| it.split_whitespace()).map(|text| {
        let invalid =
            |fix: &str| Failure::usage(format!("--{kind}-networks: invalid entry {text:?}"), fix);
        match text.parse::<Cidr>().map_err(|fix| invalid(&fix))? {
            network if kind == "deny" && network.address.to_canonical().is_loopback() => {
                Err(invalid("remove it; jobs can always reach their own nodes"))
            }
            network => Ok(network.to_string()),
        }
    });
    entries.collect()
}

/// Says what the flags have achieved, and what they have not.
pub(super) async fn report(session: &Session, args: &PoolArgs) -> Result<(), Failure> {
    let Some(wanted) = changed(None, args)? else { return Ok(()) };
    let pool = super::pools::get_pool(session, &args.pool).await?;
    let v1::PoolNetworks { allow, deny } =
        pool.settings.and_then(|it| it.networks).unwrap_or_default();
    let policy = Policy { allow, deny };
    if policy.is_empty() && wanted != v1::PoolNetworks::default() {
        return Err(super::pools::ignored("the network restrictions"));
    }
    say(&format!(
        "new jobs {policy}\nnote: jobs that are already on a node keep their previous rules"
    ));
    let denies = |network: &str| policy.deny.iter().any(|it| it == network);
    if policy.allow.is_empty() && denies("0.0.0.0/0") && !denies("::/0") {
        say("warning: IPv6 is still allowed; add ::/0 to --deny-networks");
    }
    let nodes = all_pages(|page| async move {
        let request = v1::ListNodesRequest {
            page: Some(page),
            pool: args.pool.clone(),
            ..Default::default()
        };
        session.client.nodes(request).await.map(|it| (it.nodes, it.page))
    });
    let nodes = nodes.await?.rows;
    let mut unable =
        nodes.iter().filter(|node| node.conditions().any(|it| it == v1::NodeCondition::Unwell));
    if let Some(first) = unable.next() {
        say(&format!(
            "warning: no jobs start on {} (unhealthy, or unable to enforce this); see `yard node \
             show {}`",
            yard_present::text::count(1 + unable.count() as u64, "node"),
            first.name
        ));
    }
    Ok(())
}
