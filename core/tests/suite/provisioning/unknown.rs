//! The deletion of VMs that the cluster has no record of.

use super::*;
use yard_core::feature;

/// Reports, as the provider, all VMs that the cluster has no record of.
fn report(cloud: &mut Cloud, names: &[&str]) {
    let names = names.iter().map(|name| (*name).into()).collect();
    let observe = ProvisionCommand::Observe(vec![Observation::Unknown(names)]);
    cloud.lab.ok(Actor::User(cloud.provider), Command::Provision(observe));
}

#[test]
fn only_a_reported_vm_with_a_generated_name_is_deleted() {
    let mut cloud = Cloud::new();
    let provider = cloud.provider;
    let delete_command =
        |name: &str| Command::Provision(ProvisionCommand::DeleteUnknown(provider, name.into()));
    let name = machine_name("gpu", 7);
    assert_eq!(requires(&delete_command(&name)), feature::BUDGETS);
    assert!(cloud.refusal(delete_command(&name)).contains("has reported no unknown VM"));
    report(&mut cloud, &[&name, "database"]);
    assert!(cloud.refusal(delete_command("database")).contains("did not create it"));
    assert_eq!(cloud.work().discarded, None);
    for _ in 0..2 {
        cloud.lab.ok(cloud.lab.user(), delete_command(&name));
    }
    report(&mut cloud, &[&name]);
    assert_eq!(cloud.work().discarded, Some(vec![name.clone()]));

    // The deletion request does not apply to a later VM with the same name.
    report(&mut cloud, &[]);
    report(&mut cloud, &[&name]);
    assert_eq!(cloud.work().discarded, None);
}
