//! The network restrictions of a pool: `--allow-networks` and `--deny-networks`.

use crate::args::PoolArgs;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use yard_common::egress::{Cidr, Policy};
use yard_proto::v1;

/// Returns the `current` restrictions with the two flags applied, or `None` if neither flag is
/// given.
pub(super) fn networks_with_flags(
    current: Option<v1::PoolNetworks>,
    args: &PoolArgs,
) -> Result<Option<v1::PoolNetworks>, Failure> {
    if args.allow_networks.is_none() && args.deny_networks.is_none() {
        return Ok(None);
    }
    let current = current.unwrap_or_default();
    let allow = args
        .allow_networks
        .as_ref()
        .map_or(Ok(current.allow), |entries| parse_networks("allow", entries))?;
    let deny = args
        .deny_networks
        .as_ref()
        .map_or(Ok(current.deny), |entries| parse_networks("deny", entries))?;
    if let Some(conflicting_network) = allow.iter().find(|network| deny.contains(network)) {
        return Err(Failure::usage(
            format!("{conflicting_network} is both allowed and denied"),
            "remove it from one list",
        ));
    }
    Ok(Some(v1::PoolNetworks { allow, deny }))
}

/// Validates and normalizes the networks of one flag. `list_name` is `allow` or `deny`.
fn parse_networks(list_name: &str, values: &[String]) -> Result<Vec<String>, Failure> {
    let networks = values.iter().flat_map(|value| value.split_whitespace()).map(|text| {
        let invalid_entry = |fix: &str| {
            Failure::usage(format!("--{list_name}-networks: invalid entry {text:?}"), fix)
        };
        match text.parse::<Cidr>().map_err(|fix| invalid_entry(&fix))? {
            network if list_name == "deny" && network.address.to_canonical().is_loopback() => {
                Err(invalid_entry("remove it; jobs can always reach their own nodes"))
            }
            network => Ok(network.to_string()),
        }
    });
    networks.collect()
}

/// Prints the pool's resulting restrictions. Warns if all of IPv4 is denied while IPv6 is not, or
/// if some nodes cannot start jobs. Does nothing if neither flag is given.
pub(super) async fn report_restrictions(session: &Session, args: &PoolArgs) -> Result<(), Failure> {
    if args.allow_networks.is_none() && args.deny_networks.is_none() {
        return Ok(());
    }
    let pool = super::pools::get_pool(session, &args.pool).await?;
    let v1::PoolNetworks { allow, deny } =
        pool.settings.and_then(|settings| settings.networks).unwrap_or_default();
    let policy = Policy { allow, deny };
    // A policy is displayed as a phrase that continues this sentence.
    print_message(&format!(
        "new jobs {policy}\nnote: jobs that are already on a node keep their previous rules"
    ));
    let denies = |network: &str| policy.deny.iter().any(|denied| denied == network);
    if policy.allow.is_empty() && denies("0.0.0.0/0") && !denies("::/0") {
        print_message("warning: IPv6 is still allowed; add ::/0 to --deny-networks");
    }
    let nodes = fetch_all_pages(|page| async move {
        let request = v1::ListNodesRequest {
            page: Some(page),
            pool: args.pool.clone(),
            ..Default::default()
        };
        session.client.nodes(request).await.map(|response| (response.nodes, response.page))
    });
    let nodes = nodes.await?.rows;
    let is_unhealthy = |node: &&v1::Node| {
        // `Unwell` is the public API's name for unhealthy.
        node.conditions().any(|condition| condition == v1::NodeCondition::Unwell)
    };
    let mut unhealthy_nodes = nodes.iter().filter(is_unhealthy);
    if let Some(first_node) = unhealthy_nodes.next() {
        print_message(&format!(
            "warning: no jobs start on {} (unhealthy, or unable to enforce this); see `yard node \
             show {}`",
            yard_present::text::count(1 + unhealthy_nodes.count() as u64, "node"),
            first_node.name
        ));
    }
    Ok(())
}
