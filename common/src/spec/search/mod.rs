//! The `search` field: a hyperparameter search.
//!
//! The types are declared with the macros `record!` and `keyword_enum!` from `declare.rs`. In the
//! declaration of `Search`, `manual` means that the type implements `SpecValue` itself, and `check`
//! names the function that validates its fields together. `Count<MIN, MAX>` is an integer in that
//! range, and `Count::SMALLEST` is `MIN`.

mod keys;
mod range;
mod space;
mod spelling;

pub use space::{Distribution, Parameter, Real, Space};
pub(super) use spelling::read_domain;

use super::array::Indices;
use super::declare::{keyword_enum, record};
use super::json::Json;
use super::json_schema::Schema;
use super::problem::Issue;
use super::scalar::Count;
use super::text::{Text, Word};
use super::tree::{Key, Node, Value};
use super::walk::{FieldOutline, JsonDetail, MapView, SpecValue, Walk};
use crate::ErrorCode;
use crate::id::JobId;
use crate::limits::{SEARCH_BYTES_MAX, SEARCH_TRIALS_MAX};

/// The default limit on concurrent trials for TPE, the tree-structured Parzen estimator. TPE learns
/// only from trials that have reported, so it must not start all trials together.
const TPE_DEFAULT_RUNNING_MAX: u32 = 4;
/// The estimated size of a trial in the replicated state, without its parameters.
const TRIAL_OVERHEAD_BYTES: u64 = 160;
/// The estimated size of the best values that a trial stores with `rank_by: best`.
const TRIAL_BEST_VALUES_BYTES: u64 = 128;

type TrialCount = Count<1, SEARCH_TRIALS_MAX>;

record! {
    /// A hyperparameter search. Every key that is not a setting is a parameter.
    pub struct Search manual check check_search {
        /// Parameters, each a list, a constant, or a range such as `2..8`, `16..128 by 16` or
        /// `log 1e-5..1e-1`. You can write them directly in `search`, unless they have the name of
        /// a setting.
        params: Space = Space::default(),
        /// Metric that ranks the trials.
        metric: Word,
        /// Whether the lowest or the highest value is best.
        goal: Goal,
        /// Which of the values that a trial reports is its result: the last or the best.
        rank_by: RankBy = RankBy::Last,
        /// Sampling method. Defaults to `random` if `samples` is set, and otherwise to `grid`.
        method: Option<Method> = None,
        /// Number of trials of a random or TPE search.
        samples: Option<TrialCount> = None,
        /// Seed of the sampler.
        seed: Count<0, { u32::MAX }> = Count::SMALLEST,
        /// How parameters are appended to the command: `flags` as `--lr=0.1`, `hydra` as `lr=0.1`,
        /// and `argparse` like `flags` but with `--amp` or nothing for a Boolean. `YARD_PARAMS` and
        /// `YARD_PARAM_<NAME>` are always set.
        pass: Pass = Pass::Env,
        /// Stops or pauses losing trials by asynchronous successive halving (ASHA).
        early_stop: Option<EarlyStop> = None,
        /// Maximum number of concurrent trials; 4 for TPE, and otherwise unlimited by default.
        max_running: Option<TrialCount> = None,
        /// Number of failed trials after which no more start, and the search fails.
        max_failures: Option<TrialCount> = None,
        /// GPU-hours of all trials together, after which the unfinished ones are canceled.
        max_gpu_hours: Option<Real> = None,
        /// Id of a finished search to which this one adds trials. `yard retry --trials` sets it.
        extends: Option<JobId> = None,
        /// Indices of the trials of `extends` to run again, instead of new samples.
        /// `yard retry --failed` sets it.
        retry_trials: Option<Indices> = None,
    }
}

record! {
    /// The settings of successive halving.
    pub struct EarlyStop {
        /// Step of the metric at which trials are first compared.
        min_steps: Count<1, { u32::MAX }>,
        /// Reduction factor: with 3, the best third of the trials continues to 3 times the step.
        factor: Count<2, 16> = Count::constant(3),
        /// Whether losing trials are paused, so that they can be promoted later. Requires
        /// `checkpoint`.
        pause: bool = false,
    }
}

keyword_enum! {
    /// The direction of a search.
    pub enum Goal ("a goal") {
        /// The lowest value is best.
        Min = "min" | "minimize",
        /// The highest value is best.
        Max = "max" | "maximize",
    }
}

keyword_enum! {
    /// Which of a trial's values is its result.
    pub enum RankBy ("a value to rank by") {
        /// The last value.
        Last = "last",
        /// The best finite value.
        Best = "best",
    }
}

keyword_enum! {
    /// How parameter values are chosen.
    pub enum Method ("a sampling method") {
        /// Every combination.
        Grid = "grid",
        /// Random samples.
        Random = "random",
        /// The tree-structured Parzen estimator.
        Tpe = "tpe",
    }
}

keyword_enum! {
    /// How parameters reach the program.
    pub enum Pass ("a way to pass parameters") {
        /// Only as environment variables.
        Env = "env",
        /// As `--NAME=VALUE`.
        Flags = "flags",
        /// As `NAME=VALUE`.
        Hydra = "hydra",
        /// Like `Flags`, but a Boolean is `--NAME` or nothing, and a list is `--NAME A B`.
        Argparse = "argparse",
    }
}

impl Search {
    /// The sampling method: `method`, or its default.
    #[must_use]
    pub fn sampling_method(&self) -> Method {
        self.method.unwrap_or(if self.samples.is_some() { Method::Random } else { Method::Grid })
    }

    /// The number of trials.
    #[must_use]
    pub fn trial_count(&self) -> u32 {
        let retry_count = self.retry_trials.as_ref().map(Indices::count);
        retry_count.or(self.samples.map(Count::get)).or(self.params.grid_size()).unwrap_or(0)
    }

    /// The limit on concurrent trials: `max_running`, or its default.
    #[must_use]
    pub fn running_max(&self) -> Option<u32> {
        self.max_running
            .map(Count::get)
            .or((self.sampling_method() == Method::Tpe).then_some(TPE_DEFAULT_RUNNING_MAX))
    }

    /// An estimate of the memory that the search's trials use on each coordinator.
    #[must_use]
    pub fn state_bytes(&self) -> u64 {
        let value_bytes = self.params.iter().map(|param| param.distribution.value_bytes_max());
        let result_bytes = if self.rank_by == RankBy::Best { TRIAL_BEST_VALUES_BYTES } else { 0 };
        let trial_bytes = TRIAL_OVERHEAD_BYTES + result_bytes + value_bytes.sum::<u64>();
        u64::from(self.trial_count()) * trial_bytes
    }
}

fn check_search(search: &Search, map: &MapView<'_>, walk: &mut Walk) {
    // An invalid field holds its default here, so checking it could report a spurious second error.
    if walk.problems.list().iter().any(|problem| problem.field.starts_with("search.")) {
        return;
    }
    let sampling_method = search.sampling_method();
    let is_grid = sampling_method == Method::Grid;
    let trial_count = search.trial_count();
    let state_bytes = search.state_bytes();
    let is_retry = search.retry_trials.is_some();
    let adds_trials = search.extends.is_some() && !is_retry;
    // The first mistake, as a tuple: the key of the field that has it, the message, and the fix.
    let (key, message, fix) = if search.params.is_empty() {
        ("params", "the search has no parameters".into(), "add one, such as lr: log 1e-5..1e-1")
    } else if is_grid && search.samples.is_some() {
        ("samples", "a grid runs every combination".into(), "remove samples, or method")
    } else if is_retry && (search.extends.is_none() || trial_count > SEARCH_TRIALS_MAX) {
        let message = "these are not trials of the search that extends names";
        ("retry_trials", message.into(), "remove it, and run yard retry 'JOB[INDEX]'")
    } else if search.samples.is_none()
        && (!is_grid || search.params.grid_size().is_none() || adds_trials)
    {
        let message = "the number of trials is missing; only a grid search can omit it";
        ("samples", message.into(), "add samples: 20, with method: random or tpe")
    } else if trial_count > SEARCH_TRIALS_MAX {
        let message = format!("the grid has more than {SEARCH_TRIALS_MAX} combinations");
        ("params", message, "add samples: 100 for a random search")
    } else if state_bytes > SEARCH_BYTES_MAX {
        let message = format!("the values of {trial_count} trials exceed {SEARCH_BYTES_MAX} bytes");
        ("params", message, "use shorter values, or fewer trials")
    } else if let Some(value) = find_ambiguous_hydra_value(search) {
        let message = format!("Hydra would read {value:?} as several values");
        ("pass", message, r#"write "[a,b]" for a list, or "'a,b'" for a string"#)
    } else if search.max_gpu_hours.is_some_and(|hours| hours.get() <= 0.0 || hours.get() > 1e8) {
        ("max_gpu_hours", "the limit is out of range".into(), "write a positive number up to 1e8")
    } else {
        if let Some(grid_size) = search.params.grid_size().filter(|grid_size| {
            // For a search that extends another, the coordinator counts the remaining combinations.
            *grid_size < trial_count && search.extends.is_none()
        }) {
            let message =
                format!("{trial_count} trials repeat some of the {grid_size} combinations");
            walk.warn(map.location, message, "remove samples and method to run each one once");
        }
        return;
    };
    let node = map.get(key);
    let location = node.map_or(map.location, |node| &node.at);
    let value_excerpt = node.map_or(String::new(), Node::short_description);
    let issue = Issue::new(ErrorCode::OutOfRange, message, fix);
    walk.within(key, |walk| walk.report(location, value_excerpt, issue));
}

/// With `pass: hydra`, finds a value that Hydra would split, because it has a comma that is neither
/// quoted nor in brackets. Only parameters without `typed_values` are checked: their values are
/// stored only as text, which is passed to Hydra unchanged.
fn find_ambiguous_hydra_value(search: &Search) -> Option<&str> {
    let untyped_params = search.params.iter().filter(|param| param.typed_values.is_empty());
    let choices = untyped_params.flat_map(|param| match &param.distribution {
        Distribution::Choice(values) if search.pass == Pass::Hydra => values.as_slice(),
        Distribution::Choice(_) | Distribution::Range { .. } => &[],
    });
    choices
        .map(Text::as_str)
        .find(|value| value.contains(',') && !value.contains(['[', '{', '\'', '"', '\\']))
}

impl SpecValue for Search {
    /// Moves the parameters that are written directly in `search` into `params`, and then reads the
    /// mapping as a record.
    fn read(node: &Node, walk: &mut Walk) -> Option<Search> {
        let setting_keys: Vec<_> = Search::fields().iter().map(|field| field.key).collect();
        let mut setting_entries = Vec::new();
        let mut params = Vec::new();
        for (key, value) in walk.read_entries(node)? {
            let check = |walk: &mut Walk| keys::check_entry(&key.text, value, &setting_keys, walk);
            if !walk.within(&key.text, check) {
                continue;
            }
            if key.text == "params" {
                let nested_params = walk.within("params", |walk| walk.read_entries(value));
                params.extend_from_slice(nested_params.unwrap_or_default());
            } else if setting_keys.contains(&key.text.as_str()) {
                setting_entries.push((key.clone(), value.clone()));
            } else {
                params.push((key.clone(), value.clone()));
            }
        }
        let to_mapping = |entries| Node { value: Value::Map(entries), at: node.at.clone() };
        if !params.is_empty() {
            setting_entries
                .push((Key { text: "params".into(), at: node.at.clone() }, to_mapping(params)));
        }
        let mut search = Search::read_record(&to_mapping(setting_entries), walk)?;
        let pass = search.pass;
        // Store a parameter's values only as text if their types can be inferred from that text.
        search.params.remove_typed_values_if(|value| value.is_inferable(pass));
        Some(search)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Search::fields()
    }

    fn schema() -> Schema {
        // Any other key is a parameter.
        Schema::map(Schema::default()).with_fields(Search::fields())
    }
}
