//! Tests that the public JSON keeps its released keys, types and values.

use super::*;
use schemars::generate::SchemaSettings;
use serde_json::{Map, json};
use yard_proto::v1;

/// The schemas of all types that are printed, and of the types that those contain, by name.
fn schemas() -> Map<String, Value> {
    let mut generator = SchemaSettings::draft2020_12().for_serialize().into_generator();
    macro_rules! add_schemas {
        ($($name:ident)*) => { $(generator.subschema_for::<$name>();)* };
    }
    add_schemas!(
        AdjustedJob AuditRecord BudgetChange ClusterWithReplication Context ContextDetails Cost
        DeployedHost Difference DryRun Event Experiment Explanation FairShare File FileServer
        Invitation JobDetails MachineDetails MetricPoint NodeDetails NodeImage Plan Pool PoolFinding
        PoolStop Queue Reservation Resubmitted Run Sample Scheduler Secret Service ServiceToken
        Setting SsoLink Stacks Submitted TaskResult TaskRun TrialWithMetrics Usage User
        VolumeDetails Workspace BucketItem Readiness JobTraining DataVersion DataUpload DataDownload
        StorageUsage
    );
    generator.take_definitions(/* apply_transforms */ true)
}

/// The type of a schema in short notation, such as `[string]` or `Stamp|null`.
fn type_name(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        return reference.trim_start_matches("#/$defs/").into();
    }
    if let Some(choices) = schema["anyOf"].as_array() {
        return choices.iter().map(type_name).collect::<Vec<_>>().join("|");
    }
    let name_of_json_type = |json_type: &Value| match json_type.as_str() {
        Some("array") => format!("[{}]", type_name(&schema["items"])),
        Some("object") => format!("{{{}}}", type_name(&schema["additionalProperties"])),
        other => other.unwrap_or("any").to_string(),
    };
    match &schema["type"] {
        Value::Array(json_types) => {
            json_types.iter().map(name_of_json_type).collect::<Vec<_>>().join("|")
        }
        json_type => name_of_json_type(json_type),
    }
}

/// Lists the current keys in the format of `released_keys.txt`: a line per type, with its keys as
/// `key:type`. A `?` marks a key that may be absent.
fn current_key_listing() -> String {
    let mut text = String::new();
    for (schema_name, schema) in schemas() {
        text += &schema_name;
        for (key, property) in schema["properties"].as_object().into_iter().flatten() {
            assert!(property["description"].is_string(), "{schema_name}.{key} has no description");
            let required_keys = schema["required"].as_array();
            let is_required = required_keys.is_some_and(|required| required.contains(&json!(key)));
            let optional_mark = if is_required { "" } else { "?" };
            text += &format!(" {key}{optional_mark}:{}", type_name(property));
        }
        text.push('\n');
    }
    text
}

#[test]
fn released_keys_keep_their_names_and_types() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/json/released_keys.txt");
    let released_listing = std::fs::read_to_string(path).unwrap();
    let current_listing = current_key_listing();
    for released_line in released_listing.lines() {
        let schema_name = released_line.split(' ').next().unwrap();
        let current_line =
            current_listing.lines().find(|line| line.split(' ').next() == Some(schema_name));
        let current_entries: Vec<&str> = current_line.unwrap_or_default().split(' ').collect();
        for entry in released_line.split(' ') {
            assert!(
                current_entries.contains(&entry),
                "{schema_name} no longer has the released {entry}"
            );
        }
    }
    // With the environment variable `UPDATE` set, the test records new keys in `released_keys.txt`.
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, &current_listing).unwrap();
    } else {
        assert!(
            current_listing == released_listing,
            "record new keys: UPDATE=1 cargo test -p yard-present keys"
        );
    }
}

#[test]
fn the_number_columns_of_csv_are_json_keys() {
    let schemas = schemas();
    for (kind, paths) in crate::csv::NUMBER_PATHS {
        let schema_name = match kind {
            "Image" => "NodeImage",
            "Member" => "Coordinator",
            "Node" => "NodeDetails",
            "Result" => "TaskResult",
            same_name => same_name,
        };
        for path in paths {
            let mut value_type = schema_name.to_string();
            for key in path.split('/') {
                let property = &schemas[&value_type]["properties"][key];
                assert!(property.is_object(), "{kind} has no {path}");
                value_type = type_name(property).replace("|null", "");
            }
        }
    }
}

#[test]
fn pool_setup_without_its_script_has_no_script_keys() {
    let setup = v1::PoolSetup { revision: 2, ..Default::default() };
    let text = to_value(PoolSetup::from(&setup)).to_string();
    assert_eq!(text, r#"{"nodes_done":0,"nodes_due":0,"nodes_failed":0,"revision":2}"#);
}

#[test]
fn metric_values_that_json_cannot_represent_are_strings() {
    let values = convert_all::<_, MetricValue>([1.0, f64::NAN, f64::NEG_INFINITY]);
    assert_eq!(to_value(values).to_string(), r#"[1.0,"NaN","-Infinity"]"#);
}
