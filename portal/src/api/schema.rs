//! JSON Schemas of requests and responses.
//!
//! Requests are Rust types. Responses are the CLI's JSON, which `yard-present` builds from protobuf
//! messages. Their schemas are inferred by running that code on messages generated from the
//! protobuf descriptors, so no second list of fields has to be kept in step.

use prost::Message;
use prost::encoding::{bytes, double, uint64};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FileDescriptorSet};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The value of every string. As a key, it marks an object whose keys the user chooses.
const TEXT: &str = "sample";
const DEPTH_MAX: u32 = 6;

pub(super) fn of<T: JsonSchema>() -> Value {
    let mut settings = SchemaSettings::draft2020_12();
    (settings.inline_subschemas, settings.meta_schema) = (true, None);
    let mut schema = settings.into_generator().into_root_schema_for::<T>();
    schema.remove("title");
    schema.to_value()
}

pub(super) fn content(schema: Value) -> Value {
    json!({"application/json": {"schema": schema}})
}

/// Generates messages in which every field is set, down to a depth.
#[derive(Clone, Copy)]
pub(super) struct Sampler {
    depth: u32,
    /// JSON has no NaN, so that becomes a string.
    float: f64,
}

impl Sampler {
    pub(super) fn get<M: Message + Default>(self) -> M {
        let name = std::any::type_name::<M>().rsplit("::").next().unwrap_or_default();
        M::decode(&*self.encode(name)).expect("the bytes follow the message's descriptor")
    }

    fn encode(self, name: &str) -> Vec<u8> {
        static MESSAGES: LazyLock<BTreeMap<String, DescriptorProto>> = LazyLock::new(|| {
            let set = FileDescriptorSet::decode(yard_proto::PUBLIC_DESCRIPTORS)
                .expect("the build wrote the descriptors");
            set.file
                .into_iter()
                .flat_map(|file| file.message_type)
                .map(|it| (it.name().into(), it))
                .collect()
        });
        let mut out = Vec::new();
        let Some(depth) = self.depth.checked_sub(1) else { return out };
        for field in &MESSAGES[name].field {
            let tag = field.number() as u32;
            let name = field.type_name().rsplit('.').next().unwrap_or_default();
            match field.r#type() {
                Type::Message => {
                    bytes::encode(tag, &Sampler { depth, ..self }.encode(name), &mut out)
                }
                Type::String | Type::Bytes => bytes::encode(tag, &Vec::from(TEXT), &mut out),
                Type::Double => double::encode(tag, &self.float, &mut out),
                _ => uint64::encode(tag, &1, &mut out),
            }
        }
        out
    }
}

/// The description of what `present` returns.
pub(super) fn response(present: &dyn Fn(Sampler) -> Value) -> Value {
    let samplers = (0..=DEPTH_MAX)
        .map(|depth| Sampler { depth, float: 0.5 })
        .chain([Sampler { depth: DEPTH_MAX, float: f64::NAN }]);
    content(infer(&samplers.map(present).collect::<Vec<_>>().iter().collect::<Vec<_>>()))
}

fn infer(values: &[&Value]) -> Value {
    let mut types = BTreeSet::new();
    let mut items = Vec::new();
    let mut fields = BTreeMap::<&str, Vec<_>>::new();
    for value in values {
        items.extend(value.as_array().into_iter().flatten());
        value
            .as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| fields.entry(key).or_default().push(value));
        types.insert(match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        });
    }
    if types.iter().all(|it| *it == "null") {
        return json!({});
    }
    let mut schema = json!({"type": types});
    if types.contains("array") {
        schema["items"] = infer(&items);
    }
    for (key, mut values) in fields {
        // In protobuf, every nested message may be absent.
        values.extend(values[0].is_object().then_some(&Value::Null));
        *(if key == TEXT {
            &mut schema["additionalProperties"]
        } else {
            &mut schema["properties"][key]
        }) = infer(&values);
    }
    if types.len() == 1 {
        schema["type"] = schema["type"][0].take();
    }
    schema
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_follow_the_json_of_the_cli() {
        let found = response(&|sample| yard_present::view::job::value(&sample.get()));
        let fields = &found["application/json"]["schema"]["properties"];
        assert_eq!(fields["id"]["type"], "integer");
        assert_eq!(fields["held"]["type"], json!(["null", "string"]));
        assert_eq!(fields["ended"]["properties"]["wall_ms"]["type"], "integer");
        assert_eq!(fields["nodes_held"]["items"]["type"], "string");
    }
}
