//! The short forms of `checkpoint`: `true`, `false`, or a single path.

use super::{Checkpoint, CheckpointFormat};
use crate::ErrorCode;
use crate::spec::json::Json;
use crate::spec::json_schema::Schema;
use crate::spec::problem::Issue;
use crate::spec::tree::{Node, Value};
use crate::spec::walk::{FieldOutline, JsonDetail, Scalar, SpecValue, Walk, expand_short_form};

/// The mapping for which a short form stands. A relative path is in the job's own copy of its
/// files, and any other is on shared storage.
pub(crate) fn expand(node: &Node) -> Node {
    let Value::Scalar(text, style) = &node.value else { return node.clone() };
    let with_value = |value| Node { value, at: node.at.clone() };
    if node.is_null() || text == "none" || Checkpoint::is_unlimited(text) {
        with_value(Value::Map(Vec::new()))
    } else if <bool as Scalar>::parse(text).is_ok() {
        expand_short_form(&with_value(Value::Scalar(".".into(), *style)), "path")
    } else {
        expand_short_form(node, if text.starts_with(['/', '~']) { "dir" } else { "path" })
    }
}

/// The field of which `text` is a value, if that is not a path.
fn field_of_setting(text: &str) -> Option<&'static str> {
    match text {
        "published" => Some("mode"),
        _ => text.parse::<CheckpointFormat>().is_ok().then_some("format"),
    }
}

impl Checkpoint {
    /// The label of a job that `yard rehearse` submits. Such a job does not wait until the job of
    /// its `checkpoint.from` has finished.
    pub const REHEARSAL_LABEL: &str = "yard-rehearsal";

    /// The value of `checkpoint: true`.
    #[must_use]
    pub fn of_working_directory() -> Checkpoint {
        let spec =
            crate::spec::JobSpec::from_json(r#"{"command":"true","code":".","checkpoint":true}"#);
        spec.ok().and_then(|spec| spec.checkpoint.clone()).expect("the text is a valid job")
    }
}

impl SpecValue for Checkpoint {
    fn read(node: &Node, walk: &mut Walk) -> Option<Checkpoint> {
        if let Value::Scalar(text, _) = &node.value
            && let Some(key) = field_of_setting(text)
        {
            let message = format!("this is a {key}, but a single value is read as a path");
            let fix = format!("write checkpoint: {{{key}: {text}}}");
            walk.reject(node, Issue::new(ErrorCode::WrongType, message, fix));
            return None;
        }
        Checkpoint::read_record(&expand(node), walk)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn is_unlimited(text: &str) -> bool {
        matches!(<bool as Scalar>::parse(text), Ok(false))
    }

    fn type_name() -> String {
        "boolean, path or mapping".into()
    }

    fn schema() -> Schema {
        Schema::record(Checkpoint::fields()).or_scalar()
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Checkpoint::fields()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_working_directory_is_a_path_that_no_stop_waits_for() {
        let checkpoint = super::Checkpoint::of_working_directory();
        assert_eq!((checkpoint.has_snapshots(), checkpoint.wait_ms()), (true, 0));
    }

    use crate::spec::{Draft, JobSpec};

    fn spec_with(checkpoint: &str) -> Result<JobSpec, String> {
        let yaml = format!("name: a\ncode: .\ncommand: x\ncheckpoint: {checkpoint}");
        JobSpec::from_yaml(&yaml).map_err(|problems| problems.to_string())
    }

    #[test]
    fn each_short_form_equals_its_mapping() {
        for (short, long) in
            [("true", "{path: .}"), ("out", "{path: out}"), ("/a", "{dir: /a}"), ("false", "null")]
        {
            assert_eq!(spec_with(short).unwrap(), spec_with(long).unwrap(), "{short}");
        }
    }

    #[test]
    fn a_setting_in_place_of_a_path_is_refused() {
        for setting in ["huggingface", "published", "step-*.pt"] {
            assert!(spec_with(setting).unwrap_err().contains("write checkpoint: {"), "{setting}");
        }
    }

    #[test]
    fn a_flag_adds_to_the_short_form() {
        let mut draft = Draft::read(b"name: a\ncode: .\ncommand: x\ncheckpoint: true", None);
        draft.set("checkpoint.keep", "2", "--set");
        assert_eq!(draft.validate().unwrap(), spec_with("{path: ., keep: 2}").unwrap());
    }
}
