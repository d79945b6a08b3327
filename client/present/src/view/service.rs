//! Services and their instances.

use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text;
use yard_proto::v1;

/// The table of `yard service ls`.
pub fn listing(services: &[v1::Service], now_wall_ms: u64) -> Listing {
    let columns = vec![
        column("NAME"),
        column("KIND"),
        column("STATE"),
        column("SINCE"),
        column("HOST"),
        column("DRIVER"),
        column("STANDBY").right(),
        column("MACHINES").right(),
        column("POOLS"),
        column("VERSION").wide(),
        column("ACCOUNT").wide(),
    ];
    let rows = services.iter().map(|service| row(service, now_wall_ms)).collect();
    Listing { kind: "Service", columns, rows }
}

/// A warning about the VMs of a service that the cluster has no record of, if there are any.
pub fn unknown_machines(service: &v1::Service) -> Option<String> {
    let names = text::harmless(&service.unknown_machines.join(", "));
    let name = &service.name;
    (!names.is_empty()).then(|| {
        format!("warning: service {name} found unknown VMs: {names}; see `yard explain Y3011`")
    })
}

/// A login token of a service. Without the token, it was written to a file.
pub fn token(service: &str, token: Option<&str>, expires_wall_ms: u64, server: &str) -> Item {
    let value = to_value(json::ServiceToken {
        service: service.into(),
        token: token.map(String::from),
        expires_wall_ms,
        server: server.into(),
    });
    let text = token.map(|token| format!("{token}\n")).unwrap_or_default();
    Item::new("ServiceToken", token.unwrap_or(service).into(), value, text)
}

fn row(service: &v1::Service, now_wall_ms: u64) -> Row {
    let (state, tone) = state(service);
    let since = match service.changed_wall_ms {
        0 => String::new(),
        changed => text::duration(now_wall_ms.saturating_sub(changed)),
    };
    let active = service.active.clone().unwrap_or_default();
    let value = to_value(json::Service::from(service));
    let cells = vec![
        service.name.clone(),
        kind_name(service),
        state.into(),
        since,
        active.host,
        active.driver,
        service.standby.len().to_string(),
        service.machines.to_string(),
        service.pools.join(","),
        active.version,
        active.account,
    ];
    Row { cells, value, name: service.name.clone(), tones: vec![(2, tone)] }
}

pub(crate) fn kind_name(service: &v1::Service) -> String {
    let known = v1::ServiceKind::try_from(service.kind).ok();
    let name = known.as_ref().map(v1::ServiceKind::as_str_name);
    text::word(name, service.kind, "SERVICE_KIND_").to_lowercase()
}

pub(crate) fn state(service: &v1::Service) -> (&'static str, Tone) {
    if service.active.is_some() { ("Active", Tone::Good) } else { ("Down", Tone::Bad) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn a_service_is_listed_with_its_instances_and_unknown_vms() {
        let on = |host: &str| v1::ServiceInstance { host: host.into(), ..Default::default() };
        let down = v1::Service {
            name: "cloud".into(),
            kind: v1::ServiceKind::Provider.into(),
            ..Default::default()
        };
        let up = v1::Service {
            active: Some(on("a")),
            standby: vec![on("b")],
            changed_wall_ms: 1_000,
            pools: vec!["gpu".into()],
            machines: 2,
            unknown_machines: vec!["gpu-1".into()],
            ..down.clone()
        };
        assert_eq!(unknown_machines(&down), None);
        assert!(unknown_machines(&up).unwrap().contains("unknown VMs: gpu-1;"));
        let csv = listing(&[down, up], 61_000).render(Format::Csv);
        let rows: Vec<_> = csv.lines().skip(1).collect();
        assert_eq!(
            rows,
            ["cloud,provider,Down,,,,0,0,,,", "cloud,provider,Active,1m,a,,1,2,gpu,,"]
        );
    }
}
