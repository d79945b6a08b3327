//! GPUs of one node, as people write them: `8`, `h100:8`, `2xA100`, `gpu:a100:2`, `A100-80GB:4`.
//!
//! Whatever the form, models come out as agents name them (`crate::gpu::model_name`): a request for
//! another name would wait for ever.

use super::declare::{record, words};
use super::feature::Feature;
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::scalar::{is_all, parse_integer, without_exponent};
use super::tree::{Key, Node, Value};
use super::walk::{Detail, Outline, Part, Reading, Scalar, Walk};
use crate::gpu::{GPU_PARTS, GpuCount, MigProfile, model_name, model_words};
use crate::limits::{GPU_MODELS_MAX, NODE_DEVICES_MAX};
use crate::name::is_name;
use crate::{Bytes, ErrorCode};

words! {
    /// Which GPUs a rank sees.
    pub enum Visible("node or rank") {
        /// All of the attempt's GPUs on the node, in one order; the local rank indexes them.
        Node = "node",
        /// Its own only.
        Rank = "rank",
    }
}

words! {
    /// How GPUs are named to a rank.
    pub enum GpuIds("uuid or index") {
        /// By UUID.
        Uuid = "uuid",
        /// By position, for libraries that parse integers.
        Index = "index",
    }
}

/// Memory of a device. `80G` is `80GB` here, as cards are sold: none of those has 80 GiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GpuMemory(pub Bytes);

impl GpuMemory {
    /// Any amount will do.
    pub const ANY: GpuMemory = GpuMemory(Bytes(0));
}

impl Scalar for GpuMemory {
    const WHAT: &'static str = "a GPU memory size such as 80GB";

    fn parse(text: &str) -> Result<GpuMemory, Issue> {
        let sold = text.ends_with(['g', 'G']).then(|| format!("{text}B"));
        Scalar::parse(sold.as_deref().unwrap_or(text)).map(GpuMemory)
    }

    fn print(&self) -> Json {
        const GB: u64 = 1_000_000_000;
        match self.0.0 / GB {
            count @ 1.. if self.0.0.is_multiple_of(GB) => Json::Text(format!("{count}GB")),
            _ => Scalar::print(&self.0),
        }
    }
}

/// A GPU model, as agents name it: `h100`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Model(String);

impl Model {
    /// The text.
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
    const WHAT: &'static str = "a GPU model such as h100";
    const LIST_MAX: usize = GPU_MODELS_MAX;
    const READING: Reading = Reading::Name;

    fn parse(text: &str) -> Result<Model, Issue> {
        let name = text.trim().to_ascii_lowercase().replace([' ', '_'], "-");
        if is_name(&name) {
            return Ok(Model(name));
        }
        let message = "this is not a GPU model";
        Err(Issue::new(ErrorCode::BadName, message, "write for example h100 or a100"))
    }

    fn print(&self) -> Json {
        Json::Text(self.0.clone())
    }
}

record! {
    /// GPUs of one node. Short forms: `8`, `h100:8`, `[h100:8, h200:8]`, `0.5`.
    pub struct Gpus manual {
        /// Number of GPUs, or a fraction of one GPU. A fraction is accounted for, but not enforced.
        count: GpuCount = GpuCount::None,
        /// Acceptable GPU models, in order of preference. An empty list allows any model.
        model: Vec<Model> = Vec::new(),
        /// Minimum memory per GPU. An 80 GB H100 has less than `80GiB`.
        memory: GpuMemory = GpuMemory::ANY,
        /// GPUs in `CUDA_VISIBLE_DEVICES`: all of the job's GPUs on the node, or only the rank's
        /// share.
        visible: Visible = Visible::Node,
        /// Whether `CUDA_VISIBLE_DEVICES` contains UUIDs or indices.
        ids: GpuIds = GpuIds::Uuid,
    }
}

impl Gpus {
    /// No GPUs.
    pub const NONE: Gpus = Gpus {
        count: GpuCount::None,
        model: Vec::new(),
        memory: GpuMemory::ANY,
        visible: Visible::Node,
        ids: GpuIds::Uuid,
    };

    /// Reads texts of which each is a count, a model, or both: one count, and any of the models.
    fn read_short(items: &[(String, &Node)], walk: &mut Walk<'_>) -> Option<Gpus> {
        let mut models = Vec::new();
        let mut counts = Vec::new();
        for (text, node) in items {
            let (model, count) = walk.settle(node, parse_short(text))?;
            models.extend(model);
            counts.push(count);
        }
        let count: Option<GpuCount> = counts.iter().flatten().next().copied();
        let odd = counts.iter().position(|one| *one != count);
        if let (Some(count), Some(odd)) = (count, odd) {
            let same: Vec<String> =
                models.iter().map(|model: &Model| format!("{model}:{}", shown(count))).collect();
            let fix = if same.is_empty() {
                "write one number, such as 8".into()
            } else {
                format!("write [{}]", same.join(", "))
            };
            walk.refuse(
                items[odd].1,
                Issue::new(ErrorCode::Conflict, "all models must have the same count", fix),
            );
        }
        // `a100` alone is one, as in the GRES of Slurm.
        let one = if items.is_empty() { GpuCount::None } else { GpuCount::Whole(1) };
        Some(Gpus { count: count.unwrap_or(one), model: models, ..Gpus::NONE })
    }

    /// Calls models as agents do, and asks for the memory that their names told.
    fn settle_names(&mut self) {
        let mut memory = None;
        let models = std::mem::take(&mut self.model);
        for (model, bytes) in models.into_iter().filter_map(as_agents_say) {
            memory = memory.max(bytes);
            if !self.model.contains(&model) {
                self.model.push(model);
            }
        }
        if let Some(bytes) = memory.filter(|_| self.memory == GpuMemory::ANY) {
            self.memory = GpuMemory(bytes);
        }
    }
}

/// A count as it is written in a short form.
fn shown(count: GpuCount) -> String {
    match count.print() {
        Json::Text(text) => text,
        other => other.to_string(),
    }
}

/// The texts of a short form, each with its node, also of `{a100: 2}`; none: it is the mapping of
/// the fields.
fn short_items(node: &Node) -> Option<Vec<(String, &Node)>> {
    match &node.value {
        Value::Scalar(text, _) => {
            Some(text.split(',').map(|item| (item.trim().to_string(), node)).collect())
        }
        Value::List(_) => None,
        Value::Map(entries) => {
            // A misspelled field is no model.
            let is_model = |key: &str| Model::parse(key).is_ok_and(|model| is_certain(&model));
            let item = |(key, count): &(Key, Node)| match &count.value {
                Value::Scalar(count, _) if is_model(&key.text) => {
                    Some((format!("{}:{count}", key.text), node))
                }
                Value::Scalar(..) | Value::List(_) | Value::Map(_) => None,
            };
            let items: Option<Vec<(String, &Node)>> = entries.iter().map(item).collect();
            items.filter(|items| !items.is_empty())
        }
    }
}

impl Part for Gpus {
    fn read(node: &Node, walk: &mut Walk<'_>) -> Option<Gpus> {
        let mut gpus = match (&node.value, short_items(node)) {
            (Value::List(_), _) => {
                let mut items = Vec::new();
                for item in walk.items(node, GPU_MODELS_MAX)? {
                    let text =
                        walk.text(item, "a model and a count such as h100:8", Reading::Form)?;
                    items.push((text.into_owned(), item));
                }
                Gpus::read_short(&items, walk)
            }
            (Value::Scalar(_, style), Some(_)) => {
                let text =
                    walk.text(node, "a number of GPUs such as 8 or h100:8", Reading::Form)?;
                let text = without_exponent(&text).into_owned();
                let plain = Node { value: Value::Scalar(text, *style), ..node.clone() };
                Gpus::read_short(&short_items(&plain)?, walk)
            }
            (_, Some(items)) => Gpus::read_short(&items, walk),
            (_, None) => Gpus::read_record(node, walk),
        }?;
        gpus.settle_names();
        if matches!(gpus.count, GpuCount::Part(_)) && !matches!(node.value, Value::Map(_)) {
            walk.require(Feature::GpuShares, &node.at);
        }
        Some(gpus)
    }

    fn write(&self, detail: Detail) -> Json {
        let short = *self == Gpus { count: self.count, ..Gpus::NONE };
        if short { self.count.print() } else { self.write_record(detail) }
    }

    fn outline() -> Vec<Outline> {
        Gpus::fields()
    }

    fn type_name() -> String {
        "count, `MODEL:COUNT`, list or mapping".into()
    }

    fn schema() -> Schema {
        Schema::record(Gpus::fields()).or_scalar().or_list()
    }
}

/// Reads a model, a count, or both, in the orders and with the signs that people use.
fn parse_short(text: &str) -> Result<(Option<Model>, Option<GpuCount>), Issue> {
    let lower = text.to_ascii_lowercase();
    if lower == "none" {
        return Ok((None, Some(GpuCount::None)));
    }
    let last = lower.rsplit(':').next().unwrap_or_default();
    if is_all(last) || last == "auto" {
        let fix = "write a count, such as 8; for all GPUs of a node, write gpus: 1 and exclusive: \
             true";
        return Err(Issue::new(ErrorCode::WrongType, "this is not a number of GPUs", fix));
    }
    let profile = lower.split(':').next().unwrap_or_default();
    if profile.parse::<MigProfile>().is_ok() {
        let fix = format!("write it into resources.mig: {lower}");
        return Err(Issue::new(ErrorCode::WrongType, "this is a MIG profile", fix));
    }
    let is_count = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '.' | '-'))
            && text.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'-'))
    };
    let (model, count) = match lower.rsplit_once(':') {
        Some((model, count)) if is_count(count.trim()) => (model, Some(count.trim())),
        _ if is_count(&lower) => ("", Some(lower.as_str())),
        _ => times(&lower),
    };
    // `gpu:a100` is how the GRES of Slurm begin, `nvidia.com/gpu` the resources of Kubernetes.
    let model = model.rsplit('/').next().unwrap_or(model).replace(':', "-");
    let model = if model.is_empty() { None } else { Some(Model::parse(&model)?) };
    match (&model, count) {
        // `4090` is a model, whatever its digits say.
        (None, Some(number)) if number.len() == 4 && number.bytes().all(|b| b.is_ascii_digit()) => {
            let nearest = format!("{}:1", name_of_number(number));
            let fix = format!("write {nearest}");
            let issue = Issue::new(ErrorCode::OutOfRange, "no node has that many GPUs", fix);
            Err(issue.nearest(Some(nearest)))
        }
        (_, Some(count)) => Ok((model, Some(GpuCount::parse(count)?))),
        (Some(name), None) if !is_certain(name) => {
            let fix = "write for example 8 or h100:8";
            Err(Issue::new(ErrorCode::WrongType, "this is not a number of GPUs", fix))
        }
        (_, None) => Ok((model, None)),
    }
}

/// Whether a word alone can only be a model: no other word may ask for a GPU.
fn is_certain(model: &Model) -> bool {
    as_agents_say(model.clone()).is_none_or(|(named, _)| {
        !named.0.contains('-') && named.0.bytes().any(|b| b.is_ascii_digit())
    })
}

/// `2xa100`, `2 a100`, `2*a100`, `a100x2`, `a100 x 2`: the model, and the count if there is one.
fn times(text: &str) -> (&str, Option<&str>) {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (count, rest) = text.split_at(digits);
    let signed = rest.trim_start().strip_prefix(['x', '*']);
    if digits > 0 && (signed.is_some() || rest.starts_with(' ')) {
        return (signed.unwrap_or(rest).trim(), Some(count));
    }
    match text.rsplit_once(['x', '*']) {
        // The x of rtx4090 is none: a machine has no 4090 GPUs, and rt is no model.
        Some((model, count))
            if count.trim().parse::<usize>().is_ok_and(|count| count <= NODE_DEVICES_MAX)
                && (model.is_empty() || model.bytes().any(|b| b.is_ascii_digit())) =>
        {
            (model.trim(), Some(count.trim()))
        }
        _ => (text, None),
    }
}

/// What people call by its number alone.
fn name_of_number(number: &str) -> String {
    let family = if number.starts_with('1') { "gtx" } else { "rtx" };
    format!("{family}{number}")
}

/// A model as agents name it, with the memory that its name tells; none: it names no model.
fn as_agents_say(model: Model) -> Option<(Model, Option<Bytes>)> {
    /// Parts of names that tell variants apart which are one model to agents.
    const VARIANTS: [&str; 20] = [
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
    /// More is no memory of a GPU: that of a GH200 480GB belongs to its CPU.
    const GB_MAX: u64 = 400;
    let mut memory = None;
    let mut words = Vec::new();
    for word in model.0.split('-').filter(|word| !VARIANTS.contains(word)) {
        let size = word.strip_suffix("gb").or_else(|| word.strip_suffix('g'));
        match size.and_then(|size| size.parse::<u64>().ok()) {
            Some(size) => memory = (size <= GB_MAX).then_some(Bytes(size * 1_000_000_000)),
            None => words.push(word),
        }
    }
    let words = words.join(" ");
    let name = model_name(&words);
    if name.is_empty() {
        return None;
    }
    if name != "titan" && model_words(&words).concat() != name {
        // Somebody chose a name with more in it than agents tell.
        return Some((model, None));
    }
    let is_number = |text: &str| text.len() == 4 && text.bytes().all(|b| b.is_ascii_digit());
    let name = match (name.strip_prefix("rtx").or_else(|| name.strip_prefix("gtx")), &name) {
        // `rtx3080ti` and `rtx6000ada`.
        (Some(rest), name) if rest.get(..4).is_some_and(is_number) => name[..7].to_string(),
        (None, name) if is_number(name) => name_of_number(name),
        // A6000: the RTX of workstations.
        (None, name) if name.strip_prefix('a').is_some_and(is_number) => format!("rtx{name}"),
        (_, name) => name.clone(),
    };
    Some((Model(name), memory))
}

impl Scalar for GpuCount {
    const WHAT: &'static str = "a number of GPUs such as 8 or 0.5";

    /// Whole devices, or a share of one below 1.
    fn parse(text: &str) -> Result<GpuCount, Issue> {
        let text = &*without_exponent(text);
        // Programs write 2.0 for 2.
        let text = text.strip_suffix(".0").filter(|whole| *whole != "0").unwrap_or(text);
        let Some(fraction) = text.strip_prefix("0.").or_else(|| text.strip_prefix('.')) else {
            if text.contains('.') {
                let message = "a fractional GPU count must be less than 1";
                let fix = "write a whole number, or less than 1";
                return Err(Issue::new(ErrorCode::OutOfRange, message, fix));
            }
            let count = parse_integer(text, 0, NODE_DEVICES_MAX as i64)? as u16;
            return Ok(if count == 0 { GpuCount::None } else { GpuCount::Whole(count) });
        };
        let digits = fraction.trim_end_matches('0');
        let legal = (1..=4).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit());
        let parts = format!("{digits:0<4}").parse::<u16>().ok();
        match parts.filter(|parts| legal && (1..GPU_PARTS).contains(parts)) {
            Some(parts) => Ok(GpuCount::Part(parts)),
            None => {
                let message = "a fractional GPU must be from 0.0001 to 0.9999";
                Err(Issue::new(ErrorCode::OutOfRange, message, "write for example 0.5"))
            }
        }
    }

    fn print(&self) -> Json {
        match self {
            GpuCount::None => Json::Int(0),
            GpuCount::Whole(count) => Json::Int((*count).into()),
            GpuCount::Part(parts) => {
                let digits = format!("{parts:04}");
                Json::Text(format!("0.{}", digits.trim_end_matches('0')))
            }
            GpuCount::Mig(profile, count) => Json::Text(format!("{profile}:{count}")),
        }
    }

    fn feature(&self) -> Option<Feature> {
        matches!(self, GpuCount::Part(_)).then_some(Feature::GpuShares)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::JobSpec;

    /// What `resources.gpus` becomes, as it is stored.
    fn stored(yaml: &str) -> Result<String, String> {
        let job = JobSpec::from_yaml(&format!("command: a\nresources: {{ gpus: {yaml} }}"));
        let job = job.map_err(|problems| problems.list()[0].fix.clone())?;
        Ok(job.resources.gpus.write(Detail::Changed).to_string().replace('"', ""))
    }

    #[test]
    fn a_fraction_needs_no_leading_zero() {
        for (short, full) in [(".5", "0.5"), ("'h100:.25'", "'h100:0.25'")] {
            assert_eq!(stored(short).unwrap(), stored(full).unwrap());
        }
    }

    #[test]
    fn gpus_are_read_as_people_write_them() {
        let a100 = |count| format!("{{count:{count},model:[a100]}}");
        for (typed, expected) in [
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
            ("“a100:2”", a100(2)),
            ("'a100,h100'", "{count:1,model:[a100,h100]}".into()),
            ("'h100:8,h200:8'", "{count:8,model:[h100,h200]}".into()),
            ("[a100, h100]", "{count:1,model:[a100,h100]}".into()),
            ("a100-80gb:8", "{count:8,model:[a100],memory:80GB}".into()),
            ("A100-SXM4-80GB:8", "{count:8,model:[a100],memory:80GB}".into()),
            ("a100:80gb:8", "{count:8,model:[a100],memory:80GB}".into()),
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
            assert_eq!(stored(typed), Ok(expected), "{typed}");
        }
    }

    #[test]
    fn what_is_no_request_for_gpus_says_what_to_write() {
        for (typed, fix) in [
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
            let found = stored(typed).unwrap_err();
            assert!(found.contains(fix), "{typed}: {found}");
        }
    }
}
