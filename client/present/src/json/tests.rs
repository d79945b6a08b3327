use super::*;
use schemars::generate::SchemaSettings;
use serde_json::{Map, json};
use yard_proto::v1;

/// The schemas of all types that are printed, and of the types that those contain, by name.
fn schemas() -> Map<String, Value> {
    let mut generator = SchemaSettings::draft2020_12().for_serialize().into_generator();
    macro_rules! add {
        ($($name:ident)*) => { $(generator.subschema_for::<$name>();)* };
    }
    add!(
        AdjustedJob AuditRecord BudgetChange ClusterWithReplication Context Cost Difference DryRun
        Event Experiment Explanation FairShare File FileServer Invitation JobDetails MachineDetails
        MetricPoint NodeDetails NodeImage Plan Pool PoolFinding PoolStop Queue Reservation
        Resubmitted Run Sample Scheduler Secret Service ServiceToken Setting SsoLink Submitted
        TaskResult TaskRun TrialWithMetrics Usage User VolumeDetails Workspace
    );
    generator.take_definitions(true)
}

/// A type in short, such as `[string]` or `Stamp|null`.
fn type_name(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        return reference.trim_start_matches("#/$defs/").into();
    }
    if let Some(choices) = schema["anyOf"].as_array() {
        return choices.iter().map(type_name).collect::<Vec<_>>().join("|");
    }
    let name = |kind: &Value| match kind.as_str() {
        Some("array") => format!("[{}]", type_name(&schema["items"])),
        Some("object") => format!("{{{}}}", type_name(&schema["additionalProperties"])),
        other => other.unwrap_or("any").to_string(),
    };
    match &schema["type"] {
        Value::Array(kinds) => kinds.iter().map(name).collect::<Vec<_>>().join("|"),
        kind => name(kind),
    }
}

/// A line per type, with its keys as `key:type`. A `?` marks a key that may be absent.
fn keys() -> String {
    let mut text = String::new();
    for (name, schema) in schemas() {
        text += &name;
        for (key, property) in schema["properties"].as_object().into_iter().flatten() {
            assert!(property["description"].is_string(), "{name}.{key} has no description");
            let required = schema["required"].as_array();
            let mark =
                if required.is_some_and(|keys| keys.contains(&json!(key))) { "" } else { "?" };
            text += &format!(" {key}{mark}:{}", type_name(property));
        }
        text.push('\n');
    }
    text
}

#[test]
fn released_keys_keep_their_names_and_types() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/json/released_keys.txt");
    let released = std::fs::read_to_string(path).unwrap();
    let current = keys();
    for line in released.lines() {
        let name = line.split(' ').next().unwrap();
        let found = current.lines().find(|line| line.split(' ').next() == Some(name));
        let words: Vec<&str> = found.unwrap_or_default().split(' ').collect();
        for word in line.split(' ') {
            assert!(words.contains(&word), "{name} no longer has the released {word}");
        }
    }
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, &current).unwrap();
    } else {
        assert!(current == released, "record new keys: UPDATE=1 cargo test -p yard-present keys");
    }
}

#[test]
fn a_setup_script_that_is_hidden_has_no_keys() {
    let setup = v1::PoolSetup { revision: 2, ..Default::default() };
    let text = to_value(PoolSetup::from(&setup)).to_string();
    assert_eq!(text, r#"{"nodes_done":0,"nodes_due":0,"nodes_failed":0,"revision":2}"#);
}

#[test]
fn metric_values_that_json_cannot_represent_are_strings() {
    let values = all::<_, MetricValue>([1.0, f64::NAN, f64::NEG_INFINITY]);
    assert_eq!(to_value(values).to_string(), r#"[1.0,"NaN","-Infinity"]"#);
}
