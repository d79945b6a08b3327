//! Services, such as `yard provider`, and their instances, as rows and text.

use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text;
use yard_proto::v1;

/// The index of the `STATE` column in [`listing`].
const STATE_COLUMN: usize = 2;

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

/// A warning if the service has found VMs of which the cluster has no record.
pub fn unknown_vms_warning(service: &v1::Service) -> Option<String> {
    let names = text::sanitize(&service.unknown_machines.join(", "));
    let name = &service.name;
    (!names.is_empty()).then(|| {
        format!("warning: service {name} found unknown VMs: {names}; see `yard explain Y3011`")
    })
}

/// The result of creating a service's login token. `token` is `None` if the token was written to a
/// file instead of being printed.
pub fn token_item(service: &str, token: Option<&str>, expires_wall_ms: u64, server: &str) -> Item {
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
    let (state, tone) = state_and_tone(service);
    let time_in_state = match service.changed_wall_ms {
        0 => String::new(),
        changed_wall_ms => text::duration(now_wall_ms.saturating_sub(changed_wall_ms)),
    };
    let active_instance = service.active.clone().unwrap_or_default();
    let value = to_value(json::Service::from(service));
    let cells = vec![
        service.name.clone(),
        kind_name(service),
        state.into(),
        time_in_state,
        active_instance.host,
        active_instance.driver,
        service.standby.len().to_string(),
        service.machines.to_string(),
        service.pools.join(","),
        active_instance.version,
        active_instance.account,
    ];
    Row { cells, value, name: service.name.clone(), tones: vec![(STATE_COLUMN, tone)] }
}

pub(crate) fn kind_name(service: &v1::Service) -> String {
    let kind = v1::ServiceKind::try_from(service.kind).ok();
    let name = kind.as_ref().map(v1::ServiceKind::as_str_name);
    text::enum_value_name(name, service.kind, "SERVICE_KIND_").to_lowercase()
}

pub(crate) fn state_and_tone(service: &v1::Service) -> (&'static str, Tone) {
    if service.active.is_some() { ("Active", Tone::Good) } else { ("Down", Tone::Bad) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn a_service_is_listed_with_its_instances_and_unknown_vms() {
        let instance_on =
            |host: &str| v1::ServiceInstance { host: host.into(), ..Default::default() };
        let down_service = v1::Service {
            name: "cloud".into(),
            kind: v1::ServiceKind::Provider.into(),
            ..Default::default()
        };
        let active_service = v1::Service {
            active: Some(instance_on("a")),
            standby: vec![instance_on("b")],
            changed_wall_ms: 1_000,
            pools: vec!["gpu".into()],
            machines: 2,
            unknown_machines: vec!["gpu-1".into()],
            ..down_service.clone()
        };
        assert_eq!(unknown_vms_warning(&down_service), None);
        assert!(unknown_vms_warning(&active_service).unwrap().contains("unknown VMs: gpu-1;"));
        let csv = listing(&[down_service, active_service], 61_000).render(Format::Csv);
        let rows: Vec<_> = csv.lines().skip(1).collect();
        assert_eq!(
            rows,
            ["cloud,provider,Down,,,,0,0,,,", "cloud,provider,Active,1m,a,,1,2,gpu,,"]
        );
    }
}
