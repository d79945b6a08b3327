//! The `retry` field: how often a task is retried, by fault (infrastructure, user or preemption)
//! and by exit cause.

use super::declare::record;
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::scalar::{Count, is_unlimited_keyword, parse_integer};
use super::time::{DurationMs, duration_pattern};
use super::tree::{Node, Value};
use super::walk::{FieldOutline, JsonDetail, Scalar, SpecValue, Walk, expand_short_form};
use crate::ErrorCode;
use crate::cause::ExitCause;
use crate::limits::{RETRIES_MAX, RETRY_RULES_MAX};

/// A limit on the number of retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Budget {
    /// No limit.
    Unlimited,
    /// At most this many retries.
    Times(u16),
}

impl Scalar for Budget {
    const EXPECTED: &'static str = "a number of retries, or unlimited";

    fn parse(text: &str) -> Result<Budget, Issue> {
        if is_unlimited_keyword(&text.to_ascii_lowercase()) {
            return Ok(Budget::Unlimited);
        }
        parse_integer(text, 0, RETRIES_MAX.into()).map(|count| Budget::Times(count as u16))
    }

    fn to_json(&self) -> Json {
        match self {
            Budget::Unlimited => Json::Text("unlimited".into()),
            Budget::Times(count) => Json::Int((*count).into()),
        }
    }
}

/// The delay before a retry, which doubles with each retry from `min` up to `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backoff {
    /// The delay before the first retry.
    pub min: DurationMs,
    /// The longest delay.
    pub max: DurationMs,
}

impl Scalar for Backoff {
    const EXPECTED: &'static str = "a range of delays such as 10s..5m";

    fn parse(text: &str) -> Result<Backoff, Issue> {
        let (min, max) = text.split_once("..").unwrap_or((text, text));
        let min = DurationMs::parse(min.trim())?;
        let max = DurationMs::parse(max.trim())?;
        if min > max {
            let swapped = format!("{max}..{min}");
            let fix = format!("write {swapped}");
            let issue = Issue::new(ErrorCode::OutOfRange, "the range ends before it starts", fix);
            return Err(issue.with_suggestion(Some(swapped)));
        }
        Ok(Backoff { min, max })
    }

    fn scalar_schema() -> Schema {
        let duration = duration_pattern();
        Schema::quantity(format!(r"({duration})(\s*\.\.\s*({duration}))?"))
    }

    fn to_json(&self) -> Json {
        Json::Text(format!("{}..{}", self.min, self.max))
    }
}

/// The exit cause to which a retry rule applies. The optional number restricts the rule to one exit
/// code, signal or XID (GPU driver error).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RetryCause {
    /// An exit code other than 0.
    Exited(Option<u32>),
    /// A rank was killed by a signal.
    Signaled(Option<u32>),
    /// A GPU error, by XID.
    GpuFault(Option<u32>),
    /// The memory limit was exceeded.
    OutOfMemory,
    /// The time limit was reached.
    TimedOut,
    /// The attempt stalled: its ranks showed no activity for too long.
    Stalled,
    /// A node of the gang was lost.
    NodeLost,
    /// The attempt used more of a node's disk than the job requests.
    DiskFull,
    /// The program could not be started.
    StartFailed,
    /// A prepare step failed.
    PrepareFailed,
    /// The exit status of the ranks was lost, and so is unknown.
    Lost,
}

/// The lowest and the highest exit code, signal or XID that a rule for a cause may name.
type NumberBounds = (u32, u32);

/// Each cause with its name in a job file and, if it accepts a number, the bounds of that number.
const RETRY_CAUSES: [(&str, RetryCause, Option<NumberBounds>); 11] = [
    ("exited", RetryCause::Exited(None), Some((1, 255))),
    ("signaled", RetryCause::Signaled(None), Some((1, 64))),
    ("gpu_fault", RetryCause::GpuFault(None), Some((1, 1_000))),
    ("out_of_memory", RetryCause::OutOfMemory, None),
    ("timed_out", RetryCause::TimedOut, None),
    ("stalled", RetryCause::Stalled, None),
    ("node_lost", RetryCause::NodeLost, None),
    ("disk_full", RetryCause::DiskFull, None),
    ("start_failed", RetryCause::StartFailed, None),
    ("prepare_failed", RetryCause::PrepareFailed, None),
    ("lost", RetryCause::Lost, None),
];

impl RetryCause {
    /// Whether a rule for this cause applies to an attempt that ended with `cause`.
    #[must_use]
    pub fn matches(self, cause: ExitCause) -> bool {
        let number_matches = |expected: Option<u32>, actual: i64| {
            expected.is_none_or(|expected| i64::from(expected) == actual)
        };
        match (self, cause) {
            (RetryCause::Exited(code), ExitCause::Exited(actual_code)) => {
                actual_code != 0 && number_matches(code, actual_code.into())
            }
            (RetryCause::Signaled(signal), ExitCause::Signaled(actual_signal)) => {
                number_matches(signal, actual_signal.into())
            }
            (RetryCause::GpuFault(xid), ExitCause::GpuFault(actual_xid)) => {
                number_matches(xid, actual_xid.into())
            }
            (RetryCause::OutOfMemory, ExitCause::OutOfMemory)
            | (RetryCause::TimedOut, ExitCause::TimedOut)
            | (RetryCause::Stalled, ExitCause::Stalled)
            | (RetryCause::NodeLost, ExitCause::NodeLost)
            | (RetryCause::DiskFull, ExitCause::DiskFull)
            | (RetryCause::StartFailed, ExitCause::StartFailed(_))
            | (RetryCause::PrepareFailed, ExitCause::PrepareFailed(_))
            | (RetryCause::Lost, ExitCause::Lost(_)) => true,
            _ => false,
        }
    }

    fn with_number(self, number: u32) -> RetryCause {
        match self {
            RetryCause::Exited(_) => RetryCause::Exited(Some(number)),
            RetryCause::Signaled(_) => RetryCause::Signaled(Some(number)),
            RetryCause::GpuFault(_) => RetryCause::GpuFault(Some(number)),
            other => other,
        }
    }

    fn number(self) -> Option<u32> {
        match self {
            RetryCause::Exited(number)
            | RetryCause::Signaled(number)
            | RetryCause::GpuFault(number) => number,
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        let variant = std::mem::discriminant(&self);
        let entry =
            RETRY_CAUSES.iter().find(|(_, cause, _)| std::mem::discriminant(cause) == variant);
        entry.map_or("", |(name, _, _)| name)
    }
}

/// A retry budget for one cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RetryRule {
    /// The cause to which the rule applies.
    pub cause: RetryCause,
    /// The maximum number of retries for that cause.
    pub retries: u16,
}

/// Retry rules by cause: `{out_of_memory: 1, exited: {75: 5}}`. A cause has either one general
/// rule, or one rule for each of several exit codes, signals or XIDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetryRules(Vec<RetryRule>);

type RetryCount = Count<0, { RETRIES_MAX as u32 }>;

impl RetryRules {
    /// The rules in order of precedence: the first match applies.
    #[must_use]
    pub fn rules(&self) -> &[RetryRule] {
        &self.0
    }

    /// The rule that applies to an attempt that ended with `cause`.
    #[must_use]
    pub fn find(&self, cause: ExitCause) -> Option<&RetryRule> {
        self.0.iter().find(|rule| rule.cause.matches(cause))
    }

    /// Adds a rule for each entry of a mapping from exit codes, signals or XIDs to retry counts,
    /// such as `{75: 5}`.
    fn read_numbered_rules(
        &mut self,
        cause: RetryCause,
        (min, max): NumberBounds,
        node: &Node,
        walk: &mut Walk,
    ) {
        for (key, node) in walk.read_entries(node).unwrap_or_default() {
            walk.within(&key.text, |walk| {
                let number = parse_integer(&key.text, min.into(), max.into());
                let number =
                    number.map_err(|issue| walk.report(&key.at, key.text.clone(), issue)).ok();
                let retries = RetryCount::read(node, walk);
                if let (Some(number), Some(retries)) = (number, retries) {
                    let cause = cause.with_number(number as u32);
                    self.0.push(RetryRule { cause, retries: retries.get() as u16 });
                }
            });
        }
    }
}

impl SpecValue for RetryRules {
    fn read(node: &Node, walk: &mut Walk) -> Option<RetryRules> {
        let mut rules = RetryRules::default();
        for (key, value) in walk.read_entries(node)? {
            walk.within(&key.text, |walk| {
                let indexed_names: Vec<(&'static str, usize)> = RETRY_CAUSES
                    .iter()
                    .enumerate()
                    .map(|(index, (name, _, _))| (*name, index))
                    .collect();
                let parse_result =
                    super::scalar::parse_keyword(&key.text, &indexed_names, |(name, _)| name);
                let (_, index) = match parse_result {
                    Ok(indexed_name) => indexed_name,
                    Err(issue) => return walk.report(&key.at, key.text.clone(), issue),
                };
                let (_, cause, bounds) = RETRY_CAUSES[index];
                match (&value.value, bounds) {
                    (Value::Map(_), Some(bounds)) => {
                        rules.read_numbered_rules(cause, bounds, value, walk)
                    }
                    _ => {
                        if let Some(retries) = RetryCount::read(value, walk) {
                            rules.0.push(RetryRule { cause, retries: retries.get() as u16 });
                        }
                    }
                }
            });
        }
        if rules.0.len() > RETRY_RULES_MAX {
            let message = format!("{} rules, at most {RETRY_RULES_MAX} are allowed", rules.0.len());
            walk.reject(node, Issue::new(ErrorCode::OutOfRange, message, "remove some"));
        }
        // Sort by cause, with a general rule last, so that conflicting rules become neighbors.
        rules.0.sort_by_key(|rule| (rule.cause.name(), rule.cause.number().is_none(), *rule));
        // Reject a general rule for a cause that has another rule, and keys that differ only in
        // spelling, such as `75` and `75.0`. The canonical form would contain a key twice, and
        // could not be parsed again.
        for (earlier, later) in rules.0.iter().zip(rules.0.iter().skip(1)) {
            let name = later.cause.name();
            let message = match later.cause.number() {
                None if earlier.cause.name() == name => format!("duplicate key {name}"),
                Some(number) if earlier.cause == later.cause => {
                    format!("duplicate key {number} in {name}")
                }
                None | Some(_) => continue,
            };
            walk.reject(node, Issue::new(ErrorCode::DuplicateKey, message, "keep one of the two"));
        }
        Some(rules)
    }

    fn write(&self, _: JsonDetail) -> Json {
        let mut fields: Vec<(String, Json)> = Vec::new();
        for rule in &self.0 {
            let name = rule.cause.name();
            let retries = Json::Int(rule.retries.into());
            let Some(number) = rule.cause.number() else {
                fields.push((name.into(), retries));
                continue;
            };
            let entry = (number.to_string(), retries);
            match fields.last_mut() {
                Some((last_name, Json::Map(numbered_rules))) if last_name == name => {
                    numbered_rules.push(entry);
                }
                _ => fields.push((name.into(), Json::Map(vec![entry]))),
            }
        }
        Json::Map(fields)
    }
}

// With `manual`, the macro does not implement `SpecValue`: that is done by hand, below.
record! {
    /// The `retry` field. `none` in place of the mapping disables all retries.
    pub struct Retry manual {
        /// Retries after node and cluster failures.
        infra: RetryCount = RetryCount::constant(20),
        /// Retries after failures of the job itself.
        user: RetryCount = RetryCount::constant(0),
        /// Retries after the cluster reclaimed the resources, for example in a drain.
        preempted: Budget = Budget::Unlimited,
        /// Delay before a retry, which doubles from the first value up to the second. There is no
        /// delay after a lost node.
        backoff: Backoff = Retry::DEFAULT_BACKOFF,
        /// Run time after which an attempt resets the `retry.infra` count and the delay.
        healthy: DurationMs = DurationMs::minutes(60),
        /// Up to 8 separate retry budgets by cause, such as `{exited: {75: 5}, out_of_memory: 0}`.
        on: RetryRules = RetryRules::default(),
    }
}

impl Retry {
    const DEFAULT_BACKOFF: Backoff =
        Backoff { min: DurationMs::seconds(10), max: DurationMs::minutes(5) };

    /// The defaults: 20 retries after infrastructure failures, none after the job's own failures,
    /// and unlimited retries after preemption.
    #[must_use]
    pub fn defaults() -> Retry {
        Retry {
            infra: RetryCount::constant(20),
            user: RetryCount::constant(0),
            preempted: Budget::Unlimited,
            backoff: Retry::DEFAULT_BACKOFF,
            healthy: DurationMs::minutes(60),
            on: RetryRules::default(),
        }
    }

    /// The settings for `retry: none`, which disable all retries.
    #[must_use]
    pub fn never() -> Retry {
        let no_retries = RetryCount::constant(0);
        Retry { infra: no_retries, preempted: Budget::Times(0), ..Retry::defaults() }
    }
}

impl SpecValue for Retry {
    fn read(node: &Node, walk: &mut Walk) -> Option<Retry> {
        match &node.value {
            Value::Scalar(text, _) if text == "none" => Some(Retry::never()),
            // A bare number is the budget for the job's own failures, as in other schedulers.
            Value::Scalar(..) if !node.is_null() => {
                Retry::read_record(&expand_short_form(node, "user"), walk)
            }
            _ => Retry::read_record(node, walk),
        }
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Retry::fields()
    }

    fn type_name() -> String {
        "mapping or `none`".into()
    }

    fn schema() -> Schema {
        Schema::record(Retry::fields()).or_scalar()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::JobSpec;

    #[test]
    fn rules_match_by_cause_and_number() {
        let yaml = "{command: a, retry: {on: {exited: {75: 5}, out_of_memory: 1, signaled: 2}}}";
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let retries_for = |cause| spec.retry.on.find(cause).map(|rule| rule.retries);
        assert_eq!(retries_for(ExitCause::Exited(75)), Some(5));
        assert_eq!(retries_for(ExitCause::Exited(1)), None);
        assert_eq!(retries_for(ExitCause::OutOfMemory), Some(1));
        assert_eq!(retries_for(ExitCause::Signaled(9)), Some(2));
        assert_eq!(retries_for(ExitCause::StoppedWithGang), None);
        assert!(!RetryCause::Exited(None).matches(ExitCause::Exited(0)));
    }

    #[test]
    fn rules_that_would_be_stored_under_one_key_are_rejected() {
        let read = |rules| JobSpec::from_yaml(&format!("{{command: a, retry: {{on: {rules}}}}}"));
        for rules in [
            "{exited: {75: 5}, Exited: 1}",
            "{exited: {75: 5, '75.0': 1}}",
            "{lost: 1, exited: 1, LOST: 2}",
        ] {
            let problems = read(rules).unwrap_err();
            assert_eq!(problems.list()[0].error_code(), Some(ErrorCode::DuplicateKey), "{rules}");
        }
        let spec = read("{exited: {75: 5}, Exited: {76: 1}, signaled: 2}").unwrap();
        assert_eq!(JobSpec::from_json(&spec.to_json()).unwrap(), spec);
    }

    #[test]
    fn cause_table_agrees_with_names_and_numbers() {
        for (name, cause, bounds) in RETRY_CAUSES {
            assert_eq!(cause.name(), name);
            assert_eq!(cause.with_number(7).number().is_some(), bounds.is_some(), "{name}");
        }
    }
}
