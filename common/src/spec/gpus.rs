//! The GPU request for one node, in the notations that users write: `8`, `h100:8`, `2xA100`,
//! `gpu:a100:2`, `A100-80GB:4`.
//!
//! Model names are normalized to those that agents report (`crate::gpu::model_name`), because a
//! request for any other name would wait forever.

use super::declare::{keyword_enum, record};
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::scalar::{is_whole_node_keyword, parse_integer, without_exponent};
use super::tree::{Key, Node, Value};
use super::walk::{FieldOutline, JsonDetail, ReadMode, Scalar, SpecValue, Walk};
use crate::gpu::{GpuQuantity, MigProfile, WHOLE_GPU_PARTS, model_name, model_words};
use crate::limits::{GPU_MODELS_MAX, NODE_DEVICES_MAX};
use crate::name::is_name;
use crate::{Bytes, ErrorCode};

// `keyword_enum!` declares an enum of keywords. Error messages use the string in parentheses to say
// what was expected.
keyword_enum! {
    /// Which GPUs a rank sees.
    pub enum Visible("node or rank") {
        /// All of the attempt's GPUs on the node, in the same order for every rank, so that the
        /// local rank indexes them.
        Node = "node",
        /// Only the rank's own GPUs.
        Rank = "rank",
    }
}

keyword_enum! {
    /// How a rank's GPUs are identified in `CUDA_VISIBLE_DEVICES`.
    pub enum GpuIds("auto, uuid or index") {
        /// By UUID.
        Uuid = "uuid",
        /// By position, for libraries that parse integers.
        Index = "index",
        /// As the node's setting `gpu_ids` selects.
        Auto = "auto",
    }
}

/// The memory of a GPU. Here `80G` means `80GB`, not `80GiB`: a card that is sold as 80G has less
/// than 80 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GpuMemory(pub Bytes);

impl GpuMemory {
    /// No minimum.
    pub const ANY: GpuMemory = GpuMemory(Bytes(0));
}

impl Scalar for GpuMemory {
    const EXPECTED: &'static str = "a GPU memory size such as 80GB";

    fn parse(text: &str) -> Result<GpuMemory, Issue> {
        let with_decimal_unit = text.ends_with(['g', 'G']).then(|| format!("{text}B"));
        Scalar::parse(with_decimal_unit.as_deref().unwrap_or(text)).map(GpuMemory)
    }

    fn scalar_schema() -> Schema {
        Bytes::scalar_schema()
    }

    fn to_json(&self) -> Json {
        const GB: u64 = 1_000_000_000;
        let GpuMemory(Bytes(bytes)) = *self;
        match bytes / GB {
            gigabytes @ 1.. if bytes.is_multiple_of(GB) => Json::Text(format!("{gigabytes}GB")),
            _ => Scalar::to_json(&self.0),
        }
    }
}

/// A GPU model, as agents name it: `h100`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Model(String);

impl Model {
    /// The model's name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl Scalar for Model {
    const EXPECTED: &'static str = "a GPU model such as h100";
    const LIST_MAX: usize = GPU_MODELS_MAX;
    const READ_MODE: ReadMode = ReadMode::Name;

    fn parse(text: &str) -> Result<Model, Issue> {
        let name = text.trim().to_ascii_lowercase().replace([' ', '_'], "-");
        if is_name(&name) {
            return Ok(Model(name));
        }
        let message = "this is not a GPU model";
        Err(Issue::new(ErrorCode::BadName, message, "write for example h100 or a100"))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.0.clone())
    }
}

// `manual` means that `SpecValue` is implemented by hand, below.
record! {
    /// GPUs of one node. Short forms: `8`, `h100:8`, `[h100:8, h200:8]`, `0.5`.
    pub struct Gpus manual {
        /// Number of GPUs, or a fraction of one GPU. A fraction is accounted for, but not enforced.
        count: GpuQuantity = GpuQuantity::None,
        /// Acceptable GPU models, in order of preference. An empty list allows any model.
        model: Vec<Model> = Vec::new(),
        /// Minimum memory per GPU. An 80 GB H100 has less than `80GiB`, so that value excludes it.
        memory: GpuMemory = GpuMemory::ANY,
        /// GPUs in `CUDA_VISIBLE_DEVICES`: all of the job's GPUs on the node, or only the rank's
        /// share.
        visible: Visible = Visible::Node,
        /// Whether `CUDA_VISIBLE_DEVICES` contains UUIDs or indices. With `auto`, a cluster that
        /// was created by version 0.23 or later uses indices, and an older one uses UUIDs.
        ids: GpuIds = GpuIds::Auto,
    }
}

impl Gpus {
    /// No GPUs.
    pub const NONE: Gpus = Gpus {
        count: GpuQuantity::None,
        model: Vec::new(),
        memory: GpuMemory::ANY,
        visible: Visible::Node,
        ids: GpuIds::Auto,
    };

    /// Reads the items of a short form. Each is a count, a model, or both. All counts must agree,
    /// and any of the models is acceptable.
    fn read_short_form(items: &[(String, &Node)], walk: &mut Walk) -> Option<Gpus> {
        let mut models = Vec::new();
        let mut counts = Vec::new();
        for (text, node) in items {
            let (model, count) = walk.ok_or_reject(node, parse_short_form_item(text))?;
            models.extend(model);
            counts.push(count);
        }
        let first_count: Option<GpuQuantity> = counts.iter().flatten().next().copied();
        let mismatch_index = counts.iter().position(|item_count| *item_count != first_count);
        if let (Some(count), Some(mismatch_index)) = (first_count, mismatch_index) {
            let corrected_items: Vec<String> = models
                .iter()
                .map(|model: &Model| format!("{model}:{}", format_count(count)))
                .collect();
            let fix = if corrected_items.is_empty() {
                "write one number, such as 8".into()
            } else {
                format!("write [{}]", corrected_items.join(", "))
            };
            let (_, mismatched_node) = items[mismatch_index];
            walk.reject(
                mismatched_node,
                Issue::new(ErrorCode::Conflict, "all models must have the same count", fix),
            );
        }
        // A model without a count means one GPU, as in Slurm's GRES.
        let default_count =
            if items.is_empty() { GpuQuantity::None } else { GpuQuantity::Whole(1) };
        Some(Gpus { count: first_count.unwrap_or(default_count), model: models, ..Gpus::NONE })
    }

    /// Normalizes the model names. A name may include a memory size, as `a100-80gb` does. Unless
    /// `memory` is set, the largest such size becomes the required memory per GPU.
    fn normalize_models(&mut self) {
        let mut largest_memory = None;
        let models = std::mem::take(&mut self.model);
        for (model, memory_in_name) in models.into_iter().filter_map(normalize_model) {
            largest_memory = largest_memory.max(memory_in_name);
            if !self.model.contains(&model) {
                self.model.push(model);
            }
        }
        if let Some(bytes) = largest_memory.filter(|_| self.memory == GpuMemory::ANY) {
            self.memory = GpuMemory(bytes);
        }
    }
}

/// Formats a count as it is written in a short form.
fn format_count(count: GpuQuantity) -> String {
    match count.to_json() {
        Json::Text(text) => text,
        other => other.to_string(),
    }
}

/// The items of a short form that is a scalar, or a mapping such as `{a100: 2}`, each with its
/// syntax node. Returns `None` for a list, and for the long form: a mapping with the fields of
/// [`Gpus`].
fn short_form_items(node: &Node) -> Option<Vec<(String, &Node)>> {
    match &node.value {
        Value::Scalar(text, _) => {
            Some(text.split(',').map(|item| (item.trim().to_string(), node)).collect())
        }
        Value::List(_) => None,
        Value::Map(entries) => {
            // Do not mistake a misspelled field for a model.
            let is_model =
                |key: &str| Model::parse(key).is_ok_and(|model| is_model_or_generic_word(&model));
            let to_item = |(key, count): &(Key, Node)| match &count.value {
                Value::Scalar(count, _) if is_model(&key.text) => {
                    Some((format!("{}:{count}", key.text), node))
                }
                Value::Scalar(..) | Value::List(_) | Value::Map(_) => None,
            };
            let items: Option<Vec<(String, &Node)>> = entries.iter().map(to_item).collect();
            items.filter(|items| !items.is_empty())
        }
    }
}

impl SpecValue for Gpus {
    fn read(node: &Node, walk: &mut Walk) -> Option<Gpus> {
        let mut gpus = match (&node.value, short_form_items(node)) {
            (Value::List(_), _) => {
                let mut items = Vec::new();
                for item in walk.read_items(node, GPU_MODELS_MAX)? {
                    let text = walk.read_text(
                        item,
                        "a model and a count such as h100:8",
                        ReadMode::Structured,
                    )?;
                    items.push((text.into_owned(), item));
                }
                Gpus::read_short_form(&items, walk)
            }
            (Value::Scalar(_, style), Some(_)) => {
                let text = walk.read_text(
                    node,
                    "a number of GPUs such as 8 or h100:8",
                    ReadMode::Structured,
                )?;
                let text = without_exponent(&text).into_owned();
                let normalized_node = Node { value: Value::Scalar(text, *style), ..node.clone() };
                Gpus::read_short_form(&short_form_items(&normalized_node)?, walk)
            }
            (_, Some(items)) => Gpus::read_short_form(&items, walk),
            (_, None) => Gpus::read_record(node, walk),
        }?;
        gpus.normalize_models();
        Some(gpus)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        let has_only_count = *self == Gpus { count: self.count, ..Gpus::NONE };
        if has_only_count { self.count.to_json() } else { self.write_record(detail) }
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Gpus::fields()
    }

    fn type_name() -> String {
        "count, `MODEL:COUNT`, list or mapping".into()
    }

    fn schema() -> Schema {
        Schema::record(Gpus::fields()).or_scalar().or_list()
    }
}

/// Parses a model, a count, or both, in either order and with any common separator.
fn parse_short_form_item(text: &str) -> Result<(Option<Model>, Option<GpuQuantity>), Issue> {
    let lowercase = text.to_ascii_lowercase();
    if lowercase == "none" {
        return Ok((None, Some(GpuQuantity::None)));
    }
    let last_part = lowercase.rsplit(':').next().unwrap_or_default();
    if is_whole_node_keyword(last_part) || last_part == "auto" {
        let fix = "write a count, such as 8; for all GPUs of a node, write gpus: 1 and exclusive: \
             true";
        return Err(Issue::new(ErrorCode::WrongType, "this is not a number of GPUs", fix));
    }
    let first_part = lowercase.split(':').next().unwrap_or_default();
    if first_part.parse::<MigProfile>().is_ok() {
        let fix = format!("write it into resources.mig: {lowercase}");
        return Err(Issue::new(ErrorCode::WrongType, "this is a MIG profile", fix));
    }
    let is_count = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '.' | '-'))
            && text.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b'.' | b'-'))
    };
    let (model, count) = match lowercase.rsplit_once(':') {
        Some((model, count)) if is_count(count.trim()) => (model, Some(count.trim())),
        _ if is_count(&lowercase) => ("", Some(lowercase.as_str())),
        _ => split_multiplier(&lowercase),
    };
    // Drop the prefix of a Kubernetes resource such as `nvidia.com/gpu`. Slurm's `gpu:a100` becomes
    // `gpu-a100`, from which `normalize_model` later removes the generic word.
    let model = model.rsplit('/').next().unwrap_or(model).replace(':', "-");
    let model = if model.is_empty() { None } else { Some(Model::parse(&model)?) };
    match (&model, count) {
        // A four-digit number such as `4090` is a model, not a count.
        (None, Some(number))
            if number.len() == 4 && number.bytes().all(|byte| byte.is_ascii_digit()) =>
        {
            let suggestion = format!("{}:1", model_name_from_number(number));
            let fix = format!("write {suggestion}");
            let issue = Issue::new(ErrorCode::OutOfRange, "no node has that many GPUs", fix);
            Err(issue.with_suggestion(Some(suggestion)))
        }
        (_, Some(count)) => Ok((model, Some(GpuQuantity::parse(count)?))),
        (Some(name), None) if !is_model_or_generic_word(name) => {
            let fix = "write for example 8 or h100:8";
            Err(Issue::new(ErrorCode::WrongType, "this is not a number of GPUs", fix))
        }
        (_, None) => Ok((model, None)),
    }
}

/// Whether a word without a count is certainly a GPU model, or a generic word such as `gpu`. Any
/// other word is rejected, so that a typo does not request a GPU.
fn is_model_or_generic_word(model: &Model) -> bool {
    // `normalize_model` returns `None` for a generic word.
    normalize_model(model.clone()).is_none_or(|(Model(name), _memory)| {
        !name.contains('-') && name.bytes().any(|byte| byte.is_ascii_digit())
    })
}

/// Splits `2xa100`, `2 a100`, `2*a100`, `a100x2` or `a100 x 2` into the model and the count, if
/// there is a count.
fn split_multiplier(text: &str) -> (&str, Option<&str>) {
    let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
    let (count, rest) = text.split_at(digit_count);
    let after_operator = rest.trim_start().strip_prefix(['x', '*']);
    if digit_count > 0 && (after_operator.is_some() || rest.starts_with(' ')) {
        return (after_operator.unwrap_or(rest).trim(), Some(count));
    }
    match text.rsplit_once(['x', '*']) {
        // The `x` in `rtx4090` is not a multiplier: no node has 4090 GPUs, and `rt` is not a model.
        Some((model, count))
            if count.trim().parse::<usize>().is_ok_and(|count| count <= NODE_DEVICES_MAX)
                && (model.is_empty() || model.bytes().any(|byte| byte.is_ascii_digit())) =>
        {
            (model.trim(), Some(count.trim()))
        }
        _ => (text, None),
    }
}

/// The full name of a model that users call by its number alone: `4090` is `rtx4090`.
fn model_name_from_number(number: &str) -> String {
    let family = if number.starts_with('1') { "gtx" } else { "rtx" };
    format!("{family}{number}")
}

/// The name under which agents report a model, and the memory size in the given name, if it has
/// one. Returns `None` for a generic name such as `gpu`.
fn normalize_model(model: Model) -> Option<(Model, Option<Bytes>)> {
    /// Generic words, and the names of variants that agents do not distinguish from the base model.
    const IGNORED_WORDS: [&str; 20] = [
        "any",
        "gpu",
        "gpus",
        "sxm",
        "sxm2",
        "sxm3",
        "sxm4",
        "sxm5",
        "pcie",
        "pci",
        "nvl",
        "hbm2",
        "hbm2e",
        "hbm3",
        "hbm3e",
        "ada",
        "generation",
        "ti",
        "super",
        "laptop",
    ];
    /// A larger size in a name is not GPU memory: in `GH200 480GB`, it is the CPU's memory.
    const GPU_MEMORY_GB_MAX: u64 = 400;
    let mut memory = None;
    let mut words = Vec::new();
    for word in model.as_str().split('-').filter(|word| !IGNORED_WORDS.contains(word)) {
        let size_gb = word.strip_suffix("gb").or_else(|| word.strip_suffix('g'));
        match size_gb.and_then(|size_gb| size_gb.parse::<u64>().ok()) {
            Some(size_gb) => {
                memory = (size_gb <= GPU_MEMORY_GB_MAX).then(|| Bytes(size_gb * 1_000_000_000))
            }
            None => words.push(word),
        }
    }
    let words = words.join(" ");
    let name = model_name(&words);
    if name.is_empty() {
        return None;
    }
    // Agents report every Titan card as `titan`, whatever words follow.
    if name != "titan" && model_words(&words).concat() != name {
        // The name has more words than agents would report, so keep it as a custom name.
        return Some((model, None));
    }
    let is_model_number =
        |text: &str| text.len() == 4 && text.bytes().all(|byte| byte.is_ascii_digit());
    let name = match (name.strip_prefix("rtx").or_else(|| name.strip_prefix("gtx")), &name) {
        // Drop the suffix of `rtx3080ti` or `rtx6000ada`.
        (Some(rest), name) if rest.get(..4).is_some_and(is_model_number) => {
            name[.."rtx0000".len()].to_string()
        }
        (None, name) if is_model_number(name) => model_name_from_number(name),
        // `a6000` is the workstation card RTX A6000.
        (None, name) if name.strip_prefix('a').is_some_and(is_model_number) => format!("rtx{name}"),
        (_, name) => name.clone(),
    };
    Some((Model(name), memory))
}

impl Scalar for GpuQuantity {
    const EXPECTED: &'static str = "a number of GPUs such as 8 or 0.5";

    /// Parses a number of whole devices, or a fraction below 1. A fraction is stored in *parts*:
    /// ten-thousandths of a GPU.
    fn parse(text: &str) -> Result<GpuQuantity, Issue> {
        let text = &*without_exponent(text);
        // Generated job files may write 2 as `2.0`.
        let text = text.strip_suffix(".0").filter(|whole_part| *whole_part != "0").unwrap_or(text);
        let Some(fraction) = text.strip_prefix("0.").or_else(|| text.strip_prefix('.')) else {
            if text.contains('.') {
                let message = "a fractional GPU count must be less than 1";
                let fix = "write a whole number, or less than 1";
                return Err(Issue::new(ErrorCode::OutOfRange, message, fix));
            }
            let count = parse_integer(text, 0, NODE_DEVICES_MAX as i64)? as u16;
            return Ok(if count == 0 { GpuQuantity::None } else { GpuQuantity::Whole(count) });
        };
        let digits = fraction.trim_end_matches('0');
        let is_valid =
            (1..=4).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit());
        let parts = format!("{digits:0<4}").parse::<u16>().ok();
        match parts.filter(|parts| is_valid && (1..WHOLE_GPU_PARTS).contains(parts)) {
            Some(parts) => Ok(GpuQuantity::Part(parts)),
            None => {
                let message = "a fractional GPU must be from 0.0001 to 0.9999";
                Err(Issue::new(ErrorCode::OutOfRange, message, "write for example 0.5"))
            }
        }
    }

    fn to_json(&self) -> Json {
        match self {
            GpuQuantity::None => Json::Int(0),
            GpuQuantity::Whole(count) => Json::Int((*count).into()),
            GpuQuantity::Part(parts) => {
                let digits = format!("{parts:04}");
                Json::Text(format!("0.{}", digits.trim_end_matches('0')))
            }
            GpuQuantity::Mig(profile, count) => Json::Text(format!("{profile}:{count}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::JobSpec;

    /// The stored form of `resources.gpus`, without quotes; or the fix of the first problem.
    fn stored_gpus(yaml: &str) -> Result<String, String> {
        let job = JobSpec::from_yaml(&format!("command: a\nresources: {{ gpus: {yaml} }}"));
        let job = job.map_err(|problems| problems.list()[0].fix.clone())?;
        Ok(job.resources.gpus.write(JsonDetail::NonDefaultFields).to_string().replace('"', ""))
    }

    #[test]
    fn a_fraction_needs_no_leading_zero() {
        for (short, full) in [(".5", "0.5"), ("'h100:.25'", "'h100:0.25'")] {
            assert_eq!(stored_gpus(short).unwrap(), stored_gpus(full).unwrap());
        }
    }

    #[test]
    fn common_gpu_notations_are_accepted() {
        let a100 = |count| format!("{{count:{count},model:[a100]}}");
        for (input, expected) in [
            ("2", "2".to_string()),
            ("none", "0".into()),
            ("gpu:2", "2".into()),
            ("2 GPUs", "2".into()),
            ("2x", "2".into()),
            ("x2", "2".into()),
            ("any:2", "2".into()),
            ("gpu", "1".into()),
            ("a100", a100(1)),
            ("A100", a100(1)),
            ("A100:2", a100(2)),
            ("'A100: 2'", a100(2)),
            ("2xA100", a100(2)),
            ("2 x A100", a100(2)),
            ("2 a100", a100(2)),
            ("a100x2", a100(2)),
            ("a100 x2", a100(2)),
            ("a100*2", a100(2)),
            ("gpu:a100", a100(1)),
            ("gpu:a100:2", a100(2)),
            ("gres/gpu:a100:2", a100(2)),
            ("nvidia-a100:2", a100(2)),
            ("NVIDIA-A100:2", a100(2)),
            ("{ a100: 2 }", a100(2)),
            ("{ count: 2, model: A100 }", a100(2)),
            ("'a100,h100'", "{count:1,model:[a100,h100]}".into()),
            ("'h100:8,h200:8'", "{count:8,model:[h100,h200]}".into()),
            ("[a100, h100]", "{count:1,model:[a100,h100]}".into()),
            ("a100-80gb:8", "{count:8,model:[a100],memory:80GB}".into()),
            ("A100-SXM4-80GB:8", "{count:8,model:[a100],memory:80GB}".into()),
            ("a100:80gb:8", "{count:8,model:[a100],memory:80GB}".into()),
            ("a100-99999999999gb:2", a100(2)),
            ("{ count: 8, memory: 80G }", "{count:8,memory:80GB}".into()),
            ("{ count: 8, memory: 80GiB }", "{count:8,memory:80GiB}".into()),
            ("RTX_4090:1", "{count:1,model:[rtx4090]}".into()),
            ("rtx4090", "{count:1,model:[rtx4090]}".into()),
            ("4090:2", "{count:2,model:[rtx4090]}".into()),
            ("rtx3080ti:2", "{count:2,model:[rtx3080]}".into()),
            ("a6000:2", "{count:2,model:[rtxa6000]}".into()),
            ("8xMI300X", "{count:8,model:[mi300x]}".into()),
            ("my-own:2", "{count:2,model:[my-own]}".into()),
        ] {
            assert_eq!(stored_gpus(input), Ok(expected), "{input}");
        }
    }

    #[test]
    fn invalid_gpu_requests_are_rejected_with_a_fix() {
        for (input, expected_fix) in [
            ("all", "exclusive: true"),
            ("h100:all", "exclusive: true"),
            ("4090", "rtx4090:1"),
            ("two", "h100:8"),
            ("'true'", "h100:8"),
            ("a100:x", "h100:8"),
            ("1g.10gb:2", "resources.mig: 1g.10gb:2"),
            ("'a100,h100:2'", "[a100:2, h100:2]"),
            ("'h100:8,a100:4'", "[h100:8, a100:8]"),
            ("1.5", "less than 1"),
        ] {
            let actual_fix = stored_gpus(input).unwrap_err();
            assert!(actual_fix.contains(expected_fix), "{input}: {actual_fix}");
        }
    }
}
