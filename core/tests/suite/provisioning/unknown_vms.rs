//! The deletion of VMs that the cluster has no record of.

use super::*;
use yard_core::feature;

/// Acts as the provider, and reports `names` as the complete list of unknown VMs.
fn report_unknown_vms(cloud: &mut CloudFixture, names: &[&str]) {
    let names = names.iter().map(|name| (*name).into()).collect();
    let command = ProvisionCommand::RecordObservations(vec![Observation::UnknownVms(names)]);
    cloud.cluster.apply_ok(Actor::User(cloud.provider), Command::Provision(command));
}

#[test]
fn an_unknown_vm_is_deleted_only_if_it_was_reported_and_has_a_generated_name() {
    let mut cloud = CloudFixture::new();
    let provider = cloud.provider;
    let delete_command =
        |name: &str| Command::Provision(ProvisionCommand::DeleteUnknownVm(provider, name.into()));
    let name = generate_machine_name("gpu", 7);
    // This command was introduced at the same feature level as budgets.
    assert_eq!(required_level(&delete_command(&name)), feature::replay::BUDGETS);
    assert!(
        cloud
            .apply_refused_with_message(delete_command(&name))
            .contains("has reported no unknown VM")
    );
    report_unknown_vms(&mut cloud, &[&name, "database"]);
    assert!(
        cloud.apply_refused_with_message(delete_command("database")).contains("did not create it")
    );
    assert_eq!(cloud.intent_list().unknown_vms_to_delete, None);
    // Repeating the request is accepted.
    for _ in 0..2 {
        cloud.cluster.apply_ok(cloud.cluster.admin_actor(), delete_command(&name));
    }
    report_unknown_vms(&mut cloud, &[&name]);
    assert_eq!(cloud.intent_list().unknown_vms_to_delete, Some(vec![name.clone()]));

    // The deletion request does not apply to a later VM with the same name.
    report_unknown_vms(&mut cloud, &[]);
    report_unknown_vms(&mut cloud, &[&name]);
    assert_eq!(cloud.intent_list().unknown_vms_to_delete, None);
}
